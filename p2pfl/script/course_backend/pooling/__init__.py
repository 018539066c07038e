"""Pooled calls: a script reports its call, and the adder makes the sum and judges the loop."""
