"""The results of methods on tables, and their tables and pictures."""
