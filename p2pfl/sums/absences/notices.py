"""Tells the people at a site for whom its run waits, why, and how it can go on."""

import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from p2pfl.node.events import Note, Trouble
from p2pfl.sums.stance import MemberPlan
from p2pfl.text import joined, plain

__all__ = [
    "NewcomerWaits", "QuietSiteAwaited", "SiteAwaited", "SiteWait", "SiteWaitEnded", "SiteWasLeftOut",
    "leave_out_command", "safe_names",
]  # fmt: skip

_MOST_NAMED = 20  # sites; a leader must not fill a terminal
_MOST_CHARACTERS = 100
_WITHOUT_FOLDER = "begin a new run with may_be_left_out, or with a folder for `p2pfl leave-out`"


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
    def of(cls, plan: MemberPlan, step: str, name_of: Callable[[str], str]) -> SiteWait | None:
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
        awaited = safe_names(self.awaited)
        objecting, exposed = (tuple(map(_safe, names[:_MOST_NAMED])) for names in (self.objecting, self.exposed))
        return SiteWait(_safe(self.step), awaited, objecting, exposed)

    def told(self, folder: str) -> SiteAwaited:
        """The wait as a site tells it. `folder`: the site's own; empty if it has none, and so no command."""
        names = sorted(self.awaited.values())
        them, their = ("it", "its") if len(names) == 1 else ("them", "their")
        shown = f"the data of {joined(self.exposed)}" if self.exposed else f"{their} data"
        reason = f"a sum without {them} would show {shown}"
        ways = []
        if self.exposed:
            ways.append((f"let {joined(self.exposed)} consent to being left out:", leave_out_command(folder)))
        if self.objecting or not self.exposed:
            ways.append((f"run at {joined(self.objecting)}:", leave_out_command(folder, *names)))
        *earlier, (lead, command) = ways
        other_way = ", and ".join([*map(" ".join, earlier), lead])
        if not folder:
            other_way, command = _WITHOUT_FOLDER, ""
        advice = f"Start {them} again, or {other_way}"
        sentence = f"{self.step} waits for {joined(names)}, since {reason}. {advice} {command}".rstrip()
        return SiteAwaited(sentence, self.step, tuple(names), reason, advice, command)

    def words(self, folder: str) -> str:
        """See `SiteAwaited.words`."""
        return self.told(folder).words


def safe_names(names: Mapping[str, str]) -> dict[str, str]:
    """A leader's names of sites, by id, as they can be printed and stored."""
    return {site: _safe(name) for site, name in sorted(names.items())[:_MOST_NAMED] if site.isalnum()}


def _safe(text: str) -> str:
    return plain(text[:_MOST_CHARACTERS])


def leave_out_command(folder: str, *names: str) -> str:
    """The command that gives a consent in a site's folder."""
    # A name is another site's word, and must not become an option.
    separator = ["--"] if any(name.startswith("-") for name in names) else []
    return shlex.join(["p2pfl", "leave-out", folder, *separator, *names])


@dataclass(frozen=True, slots=True)
class SiteAwaited(Note):
    """A masked run waits for a missing site, since that site has not consented to being left out."""

    step: str
    sites: tuple[str, ...]
    """Their names."""
    reason: str
    advice: str
    """The two ways on. `command` ends it, unless this site has no folder."""
    command: str

    @property
    def words(self) -> str:
        """The sites, the reason and the ways on, to follow "waits for"."""
        return f"{joined(self.sites)}, since {self.reason}. {self.advice} {self.command}".rstrip()

    def __str__(self) -> str:
        return self.sentence


@dataclass(frozen=True, slots=True)
class SiteWaitEnded(Note):
    """The wait of the last `SiteAwaited` is over: the site is back, or may be left out now."""

    def __str__(self) -> str:
        return self.sentence


@dataclass(frozen=True, slots=True)
class NewcomerWaits(Trouble):
    """This site has come after the run's first sum, and adds nothing until it consents to being left out."""

    folder: str

    def __str__(self) -> str:
        cure = f"run: {leave_out_command(self.folder)}" if self.folder else "start it with may_be_left_out"
        return (
            "WARNING: this site has joined after the first sum, so it gets the results but adds nothing: its arrival "
            f"would show its data to the others. To accept that, {cure}"
        )


@dataclass(frozen=True, slots=True)
class QuietSiteAwaited(Trouble):
    """This site has passed the weight 0 within a loop, and has not consented to being left out."""

    folder: str

    def __str__(self) -> str:
        cure = f"run: {leave_out_command(self.folder)}" if self.folder else "start it with may_be_left_out"
        return (
            "WARNING: this site has the weight 0, and the others wait until it has one: a sum without it would show "
            f"its data. To accept that, and let them go on, {cure}"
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
