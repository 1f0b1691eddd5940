"""Backward compatibility with runs, clients and files of earlier releases."""
