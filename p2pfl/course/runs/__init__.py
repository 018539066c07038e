"""Run folders, which hold the results of runs."""
