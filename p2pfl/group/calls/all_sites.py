"""The former name of the planner."""

from p2pfl.group.calls.planner import SumPlanner as AllSitesRule

__all__ = ["AllSitesRule"]
