"""Migrates the folders of standing sites."""

__all__ = ["STEPS"]

STEPS = ()
