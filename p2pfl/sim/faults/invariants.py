"""The invariants that hold for each algorithm, numbered as in docs/explanation/faults.md. `checkers` tests them."""

from typing import Any

from p2pfl.learn.compression.settings import CompressSpec
from p2pfl.privacy.spec import PrivacySpec
from p2pfl.rounds.algorithm import Algorithm
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.server.settings import FedAvgSettings

__all__ = ["checked", "checked_when_open", "has_one_server"]

_ANY = {"I3", "I7", "I8", "I11", "I16"}  # for every algorithm
_DESPITE_SICKNESS = {"I17", "I18", "I19", "I20"}


def has_one_server(algorithm: Algorithm) -> bool:
    """Whether a single server, fixed or elected, certifies common rounds. Such a course must survive sick nodes."""
    traits = algorithm.traits
    return algorithm.family == "star" and traits is not None and "I2" in (traits.invariants or ())


def checked(
    algorithm: Algorithm, settings: Any = None, privacy: PrivacySpec | None = None, compress: CompressSpec | None = None
) -> tuple[str, ...]:
    """The invariants that an algorithm declares, as far as they hold with these settings, or with the default ones.

    Some settings remove invariants:

    - Clients that fine-tune end with models of their own, which cannot be compared.
    - Secure aggregation rounds at random in every run, so I10 does not hold to the last bit.
    - The noise of differential privacy hides the weights of all seats in a model.
    - Compression and a server optimizer change these weights.
    - Nodes that stream train with the changes that have arrived, so the result depends on timing.
    - The result of a robust rule is not the mean of the updates.
    - Gossip that weighs sites by their rows keeps another mean than the plain one.
    """
    settings, compress = settings or algorithm.settings(), compress or CompressSpec()
    declared = (
        None if algorithm.traits is None or algorithm.streams(settings, compress) else algorithm.traits.invariants
    )
    names = _ANY.union(declared or ())
    if CommonSettings(settings).finetune_epochs:
        names -= {"I9", "I12"}
    if not CommonSettings(settings).takes_plain_mean:
        names -= {"I1", "I2", "I12", "I12 in sum"}
    if CommonSettings(settings).gossips_by_rows:
        names -= {"I12 in sum"}
    if not compress.plain or (isinstance(settings, FedAvgSettings) and settings.server_optimizer != "none"):
        names -= {"I12"}
    if privacy is not None and not privacy.plain:
        names = (names & {*_ANY, "I9"}) | {"I5"}
    if CommonSettings(settings).has_secure_sums:
        names = (names - {"I10"}) | {"I4", "I6"}
    if CommonSettings(settings).is_elected:
        names |= {"I14", "I15"} if "I6" in names else {"I14"}
    if has_one_server(algorithm):
        names |= _DESPITE_SICKNESS
    return tuple(sorted(names, key=lambda name: (len(name), name)))


def checked_when_open(invariants: tuple[str, ...]) -> tuple[str, ...]:
    """Those of an algorithm's invariants that hold while nodes come and go, and the one about removals.

    The result then depends on timing, and nodes take their part of all sums with them.
    """
    return (*(name for name in invariants if name not in ("I10", "I12 in sum", "I12 of weights")), "I13")
