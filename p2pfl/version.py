"""The version of the installed package. It has a module of its own, because importlib.metadata is slow to load."""

from importlib.metadata import version

__all__ = ["__version__"]

__version__ = version("p2pfl-aio")
