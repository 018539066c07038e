"""Lets a command say where a script runs: on a host, as one of several local processes, or in a simulation."""
