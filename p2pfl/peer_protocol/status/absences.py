"""The reasons why a group goes on without a host, in words, and the warning of a result that lacks one."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal, NamedTuple

from p2pfl.host.monitoring.status import AbsenceReason
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.peer_protocol.status.notices import ResultIncomplete

__all__ = ["ABSENCE_WORDS", "AbsenceWatch", "AbsenceWords", "Excuse", "HostLeftOut"]

Excuse = Literal["tree", "settings", "policy", "disk"]
"""The reasons that only the host itself knows."""


class AbsenceWords(NamedTuple):
    """`brief` fits beside a name. `cause` and `advice` are sentences, without a capital letter and a full stop."""

    brief: str
    cause: str
    advice: str


ABSENCE_WORDS: dict[AbsenceReason, AbsenceWords] = {
    "unlinked": AbsenceWords(
        "no link", "it has no link to this host", "check that it runs, its address, its key and the allow lists"
    ),
    "outside": AbsenceWords(
        "has not joined",
        "it is linked, but has not joined this run",
        "give all hosts the same run= and gone= in Group, and check their clocks",
    ),
    "elsewhere": AbsenceWords(
        "another run",
        "it takes part in another run",
        "give all hosts the same run",
    ),
    "settings": AbsenceWords(
        "other settings", "its settings or its folder do not fit this group", "give all hosts the same masked= and run="
    ),
    "tree": AbsenceWords(
        "its pytree is refused",
        "its model, its pytree or an argument of its call does not fit the run, or a number in it cannot be added",
        "its own error names the cause",
    ),
    "policy": AbsenceWords(
        "holds its value back",
        "its policy or a check of its script holds its value back",
        "its own error names the cause",
    ),
    "disk": AbsenceWords("cannot save", "it cannot write to its folder", "check its disk"),
    "idle": AbsenceWords(
        "makes no call",
        "it is linked, but its program has not made its call in time",
        "check whether its script hangs; a site that is only slow is counted again after its next call",
    ),
}


@dataclass(frozen=True, slots=True)
class HostLeftOut(Trouble):
    """Another host adds nothing. The group waits for it, or goes on if it has consented."""

    host: str
    reason: AbsenceReason

    def __str__(self) -> str:
        words = ABSENCE_WORDS[self.reason]
        return f"WARNING: {self.host} is missing, because {words.cause}; {words.advice}"


class AbsenceWatch:
    """Names each site once for each absence, in every topology."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._missing: set[str] = set()  # from the last result

    def note(self, call: str, missing: Collection[str]) -> None:
        """`missing`: the names of the sites that the result of this call lacks."""
        news = tuple(name for name in missing if name not in self._missing)
        if news:
            self._node.emit(ResultIncomplete(call, news))
        self._missing = set(missing)
