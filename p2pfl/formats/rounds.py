"""Migrates the states of a course's roles."""

__all__ = ["STEPS"]

STEPS = ()
