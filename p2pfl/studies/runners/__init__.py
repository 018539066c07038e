"""Runs the two kinds of jobs: methods on tables, and trainings."""
