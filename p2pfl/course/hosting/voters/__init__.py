"""Keeps a run with an elected leader in the hands of its members, over restarts and lost folders."""
