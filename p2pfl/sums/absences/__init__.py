"""Keeps the masked sums of a run from showing a site that is missing from some of them; stance.py has the rule."""
