"""Writes the reference tables of the pages from the code: `python -m tests.reference`."""
