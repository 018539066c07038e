"""Sums of trees: tensors, arrays and numbers, in dicts and lists."""
