"""A name that the package does not have."""

from p2pfl import Massage  # E: attr-defined

print(Massage)
