"""A reply is a message."""

from p2pfl import Request


class Count(Request[int]):  # E: type-var
    pass
