"""Federated averaging in one host, the same work by several systems: `python -m tests.benchmarks.simulation`."""
