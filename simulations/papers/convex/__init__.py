"""Convex problems with full gradients, for experiments that take seconds."""
