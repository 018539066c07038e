"""Simulations of a course: checkpoints, reports, profiles and trials under faults."""
