"""Expressions over the cells of one row, and the formulas of regressions."""
