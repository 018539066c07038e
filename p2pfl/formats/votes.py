"""Reads the certificates and the states of the runs that voters of earlier releases have signed.

Signed data cannot be rewritten. And a proposal that some voters have endorsed may have been decided, so a resumed run
must accept it again, although it lacks what today's voters check. Each exception here rests on a committed round or on
the run's name, so no member can claim it in a run that has begun in a newer format.
"""

import re
from collections.abc import Callable, Container

from p2pfl.journal.certificate import Certificate
from p2pfl.journal.state import State

__all__ = ["has_only_model", "may_lack_chain", "may_lack_witnesses", "seats_in", "state_hash_in", "whole_state"]

_CHAINED = re.compile(r"[0-9a-f]{18}\b")  # see consensus/voter_chain.py; runs without a chain have 16 digits


def seats_in(certificate: Certificate) -> dict[str, int]:
    """The seats that leaders have given, by id. Format 4 names only the voters."""
    return certificate.seats or certificate.voters


def may_lack_chain(run: str) -> bool:
    """Whether a run may have changed its voters before members kept the certificates of such changes."""
    return not _CHAINED.match(run)


def may_lack_witnesses(committed: Certificate | None) -> bool:
    """Whether the masked sum after this round may have been proposed before format 6, which added the witnesses."""
    return committed is not None and bool(committed.contributions) and not committed.witnesses


def has_only_model(names: Container[str]) -> bool:
    """Whether an elected server's state with these names is from before format 4, and so is only the model."""
    return "round" not in names


def whole_state(stored: State, first: Callable[[], State], rounds: int) -> State:
    """The state of an elected server after so many rounds. `first` gives the one with which a server begins."""
    if not has_only_model(stored):
        return stored
    return {**first(), "round": rounds, "updates": rounds, **stored}


def state_hash_in(certificate: Certificate, of_model: Callable[[], str]) -> str:
    """The hash of an elected server's state. `of_model` gives that of a state with only the certificate's model."""
    return certificate.state or of_model()
