"""Migrates the folders of courses and searches."""

__all__ = ["STEPS"]

STEPS = ()
