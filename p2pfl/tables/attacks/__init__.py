"""Attacks on the totals of methods on tables, by an adder that keeps to the protocol."""
