"""Keeps the links of named runs apart, so that several groups can share one identity and one port.

A node has one seat and one record, so each named run has a node of its own. Its handshakes carry the tag of the run,
and it keeps links only with nodes of that run. Such a node is alone on its host, or the guest of another node, whose
ports it uses. A node's handshakes list the runs that it has, so the dialling end knows at once whether it is welcome.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from p2pfl.errors import PeerUnreachable, require
from p2pfl.link.base import ALL_RUNS, OWN_RUN, Link, Shareable, Transport

__all__ = ["ANY_RUN", "Guest", "InOtherRun", "RunLinks"]

_ANY = "*"
_MOST_RUNS = 32  # their tags must fit into a handshake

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

    __slots__ = ("_entered", "_own", "_transport")

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._own = ""
        self._entered: dict[str, Guest | None] = {}  # None: the node itself takes part

    def __bool__(self) -> bool:
        return bool(self._entered)

    def __contains__(self, tag: str) -> bool:
        return tag in self._entered

    @property
    def guests(self) -> list[Guest]:
        return [guest for guest in self._entered.values() if guest is not None]

    @property
    def is_confined(self) -> bool:
        """Whether this node belongs to one named run."""
        return bool(self._own)

    def confine(self, tag: str) -> None:
        """Link only with nodes of this named run. Call it before the node is entered."""
        self._own = tag
        self._tell(OWN_RUN, tag)

    def visit_all(self) -> None:
        """Dial the nodes of all runs. The transport must have the caps `ANY_RUN`."""
        self._own = _ANY

    @contextmanager
    def entered(self, tag: str, guest: Guest | None = None) -> Iterator[None]:
        """Have a run during the block. Its links go to `guest`, if there is one. Raises ConfigError."""
        require(len(self._entered) < _MOST_RUNS, f"node has {_MOST_RUNS} groups, which is the most; use another node")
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
        return link.remote_caps.get(OWN_RUN, "") in (self._own, _ANY)

    def guest_for(self, link: Link) -> Guest | None:
        """The guest for which a peer has dialled a link."""
        tag = link.remote_caps.get(OWN_RUN)
        return self._entered.get(tag) if isinstance(tag, str) else None

    def objection(self, link: Link) -> PeerUnreachable | None:
        """The reason why the other end hangs up a link that this node has dialled; None if it keeps it."""
        if self._own in (link.remote_caps.get(OWN_RUN, ""), _ANY):
            return None
        told = link.remote_caps.get(ALL_RUNS)
        runs = told if isinstance(told, list) else []
        if self._own in runs:
            return None
        if runs or link.remote_caps.get(OWN_RUN):
            return InOtherRun("it is in another run; if it does not come to this one, give all hosts the same run=")
        return PeerUnreachable(
            "it is running, but has not entered the group; if it runs a course, give this script that --course; if it "
            "never enters, upgrade p2pfl there"
        )
