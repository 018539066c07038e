"""Streaming reducers: updates go in as they arrive, one vector comes out."""

from p2pfl.aggregators.own_rule import needs

__all__ = ["needs"]
