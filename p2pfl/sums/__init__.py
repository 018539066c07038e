"""Masked sums: masks, shares and slices. Nothing here knows of leaders, courses or training."""
