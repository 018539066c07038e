"""Runs the rounds of all algorithms: asks nodes, collects updates, evaluates, saves."""
