"""Arithmetic on the columns of tables: for parties with different columns, and for sums over sites."""
