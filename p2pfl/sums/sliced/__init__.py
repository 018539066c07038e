"""Sums of large vectors, of which each peer adds one slice."""
