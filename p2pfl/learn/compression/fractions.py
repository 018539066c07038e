"""The fractions that top-k and random-k must send in gossip, in this order. 0 stands for the usual one."""

__all__ = ["CHOCO_FRACTIONS", "DEEPSQUEEZE_FRACTIONS", "DILOCO_FRACTIONS"]

CHOCO_FRACTIONS = (0.25, 0.75)
"""Nodes mix at full speed only if a message carries three quarters of a vector's square; see consensus_step.py."""
DEEPSQUEEZE_FRACTIONS = (0.5, 0.95)
"""Messages hold whole models, so a neighbour is pulled towards the initial model wherever a number is left out."""
DILOCO_FRACTIONS = (0.0, 0.25)
"""As with a server, each weight has to be sent several times in a run."""
