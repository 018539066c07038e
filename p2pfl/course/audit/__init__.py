"""Runs the attacks of p2pfl/attacks against a simulation of a course, for `p2pfl audit`."""
