"""Keeps the links of named runs apart, so that several groups can share one identity and one port.

A node has one seat and one record, so each named run has a node of its own. Its handshakes carry the tag of the run,
and it keeps links only with nodes of that run. Such a node is alone on its host, or the guest of another node, whose
ports it uses. A node's handshakes list the runs that it has, so the dialling end knows at once whether it is welcome.

A host with a group also has an *archive guest*. If both ends have one, a link between two different runs goes to these
guests instead of being hung up, so that each end can ask the other for the end of its run.

The nodes of a course name no run, and hosts of the command line are among them. So a guest in a course is told from the
others by caps that only such nodes have, and a port has one such guest at most.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Protocol

from p2pfl.errors import PeerUnreachable, require
from p2pfl.link.base import ALL_RUNS, OWN_RUN, Link, Shareable, Transport

__all__ = ["ANY_RUN", "ARCHIVE", "COURSE", "COURSE_CAPS", "Guest", "InOtherRun", "RunLinks"]

_ANY = "*"
_MOST_RUNS = 32  # their tags must fit into a handshake

ARCHIVE = "archive"
"""The tag of the archive guest. Those of runs are hexadecimal."""
COURSE = "course"
"""The tag of the guest that gets the links of a course."""
COURSE_CAPS: dict[str, object] = {"course": True}
"""The caps that only the nodes of a course have."""
ANY_RUN: dict[str, object] = {OWN_RUN: _ANY}
"""The caps of a node that only examines others, and so links with them whatever their run is."""


class InOtherRun(PeerUnreachable):
    """The node at an address takes part in other runs only."""


class Guest(Protocol):
    """The node of a named run, as the node whose ports it uses sees it."""

    def accept(self, link: Link) -> None: ...
    def announce_pauses(self) -> None: ...
    def begin_stop(self) -> None: ...
    async def stop(self) -> None: ...


class RunLinks:
    """The runs at one node."""

    __slots__ = ("_course_caps", "_entered", "_own", "_transport")

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._own = ""
        self._course_caps: Mapping[str, object] = {}  # at a guest in a course, and at the node whose port it uses
        self._entered: dict[str, Guest | None] = {}  # None: the node itself takes part

    def __bool__(self) -> bool:
        return bool(self._entered)

    def __contains__(self, tag: str) -> bool:
        return tag in self._entered

    @property
    def guests(self) -> list[Guest]:
        return [guest for guest in self._entered.values() if guest is not None]

    @property
    def archive(self) -> Guest | None:
        """The archive guest, if this node has one."""
        return self._entered.get(ARCHIVE)

    @property
    def is_confined(self) -> bool:
        """Whether this node belongs to one named run."""
        return bool(self._own)

    def confine(self, tag: str) -> None:
        """Link only with nodes of this named run. Call it before the node is entered."""
        self._own = tag
        self._tell(OWN_RUN, tag)

    def confine_to_course(self, caps: Mapping[str, object]) -> None:
        """Link only with the nodes of a course, which have these caps. Call it before the node is entered."""
        self._own = COURSE
        self._course_caps = caps
        for name, value in {**caps, ALL_RUNS: None}.items():
            self._tell(name, value)

    @contextmanager
    def diverting_course(self, caps: Mapping[str, object]) -> Iterator[None]:
        """Answer with the caps of a course during the block, and give the links of its nodes to the guest `COURSE`."""
        self._course_caps = caps
        try:
            for name, value in caps.items():
                self._tell(name, value)
            yield
        finally:
            self._course_caps = {}
            for name in caps:
                self._tell(name, None)

    def is_diverted(self, link: Link) -> bool:
        """Whether a link that a peer has dialled comes from a node of a course, for which this port has a guest."""
        return self._has_course_caps(link) and link.remote_caps.get(ALL_RUNS) is None

    def _has_course_caps(self, link: Link) -> bool:
        caps = link.remote_caps
        return not caps.get(OWN_RUN) and any(caps.get(name) is not None for name in self._course_caps)

    def visit_all(self) -> None:
        """Dial the nodes of all runs. The transport must have the caps `ANY_RUN`."""
        self._own = _ANY

    @contextmanager
    def entered(self, tag: str, guest: Guest | None = None) -> Iterator[None]:
        """Have a run during the block. Its links go to `guest`, if there is one. Raises ConfigError."""
        groups = len(self._entered.keys() - {ARCHIVE})
        require(groups < _MOST_RUNS, f"node has {_MOST_RUNS} groups, which is the most; use another node")
        self._entered[tag] = guest
        self._tell(ALL_RUNS, list(self._entered))
        try:
            yield
        finally:
            del self._entered[tag]
            self._tell(ALL_RUNS, list(self._entered))

    def _tell(self, name: str, value: object) -> None:
        if isinstance(self._transport, Shareable):
            self._transport.set_cap(name, value)

    async def stop_guests(self) -> None:
        """Stop all guests side by side."""
        guests = self.guests
        for guest in guests:
            guest.begin_stop()
        for guest in guests:
            await guest.stop()

    def is_own(self, link: Link) -> bool:
        """Whether a link that a peer has dialled is meant for this node itself."""
        if self._own in (ARCHIVE, COURSE):  # only the node that has the port gives them links, and it has decided
            return True
        return link.remote_caps.get(OWN_RUN, "") in (self._own, _ANY) and not self.is_diverted(link)

    def guest_for(self, link: Link) -> Guest | None:
        """The guest for which a peer has dialled a link."""
        tag = COURSE if self.is_diverted(link) else link.remote_caps.get(OWN_RUN)
        guest = self._entered.get(tag) if isinstance(tag, str) else None
        return guest or self.archive_for(link)

    def archive_for(self, link: Link) -> Guest | None:
        """The guest that takes a link between two different runs. Both ends decide alike."""
        return self.archive if ARCHIVE in _runs_at(link) else None

    def only_hosts_others(self, link: Link, tag: str) -> bool:
        """Whether the other end of a link had groups at its handshake, but neither it nor a guest was in this run."""
        runs = _runs_at(link)
        return ARCHIVE in runs and tag not in runs and link.remote_caps.get(OWN_RUN) != tag

    def objection(self, link: Link) -> PeerUnreachable | None:
        """The reason why the other end hangs up a link that this node has dialled; None if it keeps it."""
        if self._own == COURSE:
            is_host = link.remote_caps.get(ALL_RUNS) is None  # one of the command line, or a group's own node
            if self._has_course_caps(link) and (is_host or COURSE in _runs_at(link)):
                return None
            return PeerUnreachable("it is running, but has not entered a group with this topology")
        if self._own in (link.remote_caps.get(OWN_RUN, ""), _ANY):
            return None
        runs = _runs_at(link)
        if self._own in runs:
            return None
        if runs or link.remote_caps.get(OWN_RUN):
            return InOtherRun("it is in another run; if it does not come to this one, give all hosts the same run=")
        return PeerUnreachable(
            "it is running, but has not entered the group; if it runs a course, give this script that --course"
        )


def _runs_at(link: Link) -> list[object]:
    """The tags that the other end has listed in its handshake."""
    told = link.remote_caps.get(ALL_RUNS)
    return told if isinstance(told, list) else []
