"""Rounds of parties that hold different columns of the same rows."""
