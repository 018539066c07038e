"""Watches a model and its training, and collects the evidence that the checks judge."""
