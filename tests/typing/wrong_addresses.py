"""Addresses are text."""

from p2pfl import Node

Node(listen=7700)  # E: arg-type
Node(peers=[7700])  # E: list-item
