"""Readers for the file formats of published data sets."""
