"""Reads and writes the tensors of a user's torch module. It knows nothing of groups or courses."""
