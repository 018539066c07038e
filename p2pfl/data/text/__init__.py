"""Texts, conversations and instructions for language models."""
