"""Trained models, new examples for them, and their predictions."""
