"""Federated learning on handwritten digits, with compressed communication."""
