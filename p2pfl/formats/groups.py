"""Migrates the folders of scripts."""

__all__ = ["STEPS"]

STEPS = ()
