"""Applies the model of a run to new data, and exports it."""
