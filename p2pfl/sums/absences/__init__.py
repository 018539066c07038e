"""Passes on the consents to being left out, and tells of waits; sums/stance.py has the rule on absences."""
