"""Names that programs import from here since the first release."""

from p2pfl.algorithms import mixing
from p2pfl.algorithms.gossip.dpsgd import DPSGD
from p2pfl.rounds.gossip.assemble import connected, symmetric
from p2pfl.rounds.gossip.settings import DpsgdSettings, MixingSettings
from p2pfl.rounds.gossip.synchronous import Mixer, Model, SignedModel

__all__ = [
    "DPSGD", "DpsgdSettings", "Mixer", "MixingSettings", "Model", "SignedModel", "connected", "mixing", "symmetric",
]  # fmt: skip
