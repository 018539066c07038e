"""Tells the people at a site for whom its run waits, why, and how it can go on."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from dataclasses import dataclass

from p2pfl.node.events import Event, Trouble
from p2pfl.sums.absences.stance import Plan
from p2pfl.text import joined, plain

__all__ = ["NewcomerWaits", "SiteAwaited", "SiteWait", "SiteWasLeftOut", "leave_out_command"]

_MOST_NAMED = 20  # sites; a leader must not fill a terminal
_MOST_CHARACTERS = 100


@dataclass(frozen=True, slots=True)
class SiteWait:
    """A wait as the leader sees it. It is only shown, and no sum depends on it."""

    step: str
    """Words such as "round 12"."""
    awaited: dict[str, str]
    """The names of the sites that the run waits for, by id."""
    objecting: tuple[str, ...] = ()
    """The names of the sites that would go on if their operators left those out."""
    exposed: tuple[str, ...] = ()
    """The names of the sites that too few others would hide, so that only their own consent helps."""

    @classmethod
    def of(cls, plan: Plan, step: str, name_of: Callable[[str], str]) -> SiteWait | None:
        """The wait of a plan; None if the rule does not hold it up."""
        objections = plan.objections
        if plan.members or not objections:
            return None
        awaited = sorted({site for each in objections.values() for site in each.missing or each.lacking})
        objecting = [name_of(site) for site, each in objections.items() if each.missing]
        exposed = [name_of(site) for site, each in objections.items() if each.lacking]
        return cls(step, {site: name_of(site) for site in awaited}, tuple(sorted(objecting)), tuple(sorted(exposed)))

    def safe(self) -> SiteWait:
        """The wait with texts that can be printed."""
        awaited = {site: _safe(name) for site, name in sorted(self.awaited.items())[:_MOST_NAMED] if site.isalnum()}
        objecting, exposed = (tuple(map(_safe, names[:_MOST_NAMED])) for names in (self.objecting, self.exposed))
        return SiteWait(_safe(self.step), awaited, objecting, exposed)

    def words(self, folder: str) -> str:
        """The sites, the reason and the ways on, to follow "waits for". `folder`: see `leave_out_command`."""
        names = sorted(self.awaited.values())
        them, their = ("it", "its") if len(names) == 1 else ("them", "their")
        if self.exposed:
            shown = f"since a sum without {them} would show the data of {joined(self.exposed)}"
            other_way = f"or let {joined(self.exposed)} consent to being left out{leave_out_command(folder)}"
        else:
            shown = f"since a sum without {them} would show {their} data"
            other_way = f"or run at {joined(self.objecting)}{leave_out_command(folder, *names)}"
        if self.exposed and self.objecting:
            other_way += f", and run at {joined(self.objecting)}{leave_out_command(folder, *names)}"
        return f"{joined(names)}, {shown}. Start {them} again, {other_way}"


def _safe(text: str) -> str:
    return plain(text[:_MOST_CHARACTERS])


def leave_out_command(folder: str, *names: str) -> str:
    """The end of a sentence that gives a consent. `folder`: the site's own; empty if it has none, and so no command."""
    if not folder:
        return ": a new run with may_be_left_out, or with a folder for `p2pfl leave-out`"
    # A name is another site's word, and must not become an option.
    separator = ["--"] if any(name.startswith("-") for name in names) else []
    return f": {shlex.join(['p2pfl', 'leave-out', folder, *separator, *names])}"


@dataclass(frozen=True, slots=True)
class SiteAwaited(Event):
    """A masked run waits for a missing site, since that site has not consented to being left out."""

    step: str
    sites: tuple[str, ...]
    words: str

    def __str__(self) -> str:
        return f"{self.step} waits for {self.words}"


@dataclass(frozen=True, slots=True)
class NewcomerWaits(Trouble):
    """This site has come after the run's first sum, and adds nothing until it consents to being left out."""

    folder: str

    def __str__(self) -> str:
        return (
            "WARNING: this site has joined after the first sum, so it gets the results but adds nothing: its arrival "
            f"would show its data to the others. To accept that{leave_out_command(self.folder)}"
        )


@dataclass(frozen=True, slots=True)
class SiteWasLeftOut(Trouble):
    """The operators of other sites have consented in this site's place, while it was away."""

    sites: tuple[str, ...]

    def __str__(self) -> str:
        return (
            f"WARNING: {joined(self.sites)} left this site out while it was away, so the sums with and without it "
            "show the others its update and its weight"
        )
