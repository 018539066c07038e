"""Turns what an analyst says of a study into a proposal, and finds the proposal again."""

import datetime
from collections import ChainMap
from collections.abc import Iterable, Mapping

import msgspec

from p2pfl.course.catalogue import CATALOGUE
from p2pfl.data.names import matches
from p2pfl.errors import ConfigError, require, unknown
from p2pfl.studies.jobs.jobs import MAX_PURPOSE, DataOffer, StudyProposal, local_time
from p2pfl.studies.jobs.store import StudyRecord
from p2pfl.studies.sites.site_file import DataRules

__all__ = ["StudyScope", "earlier_study", "proposal_of", "scope_of"]

_USUAL_SECONDS = 180 * 86400
_LONGEST_SECONDS = 3660 * 86400


class StudyScope(msgspec.Struct, frozen=True):
    """A study as its analyst describes it. Anything left out gets its default."""

    purpose: str = ""
    columns: tuple[str, ...] | None = None
    methods: tuple[str, ...] | None = None
    until: float | None = None


def scope_of(purpose: object, columns: object, methods: object, until: object) -> StudyScope:
    """Check the arguments of `p2pfl.study`. Raises ConfigError."""
    require(isinstance(purpose, str), f"purpose is {purpose!r}; write a sentence for the sites to read")
    sentence = " ".join(str(purpose).split())
    require(len(sentence) <= MAX_PURPOSE, f"purpose has {len(sentence)} characters; shorten it to {MAX_PURPOSE}")
    return StudyScope(sentence, _names("columns", columns), _names("methods", methods), _end_of(until))


def _names(argument: str, given: object) -> tuple[str, ...] | None:
    if given is None:
        return None
    names = tuple(given) if isinstance(given, Iterable) and not isinstance(given, str) else (given,)
    are_names = bool(names) and all(isinstance(each, str) for each in names)
    require(are_names, f"{argument} is {given!r}; give a list of one or more names, or leave it out")
    return tuple(map(str, names))


def _end_of(until: object) -> float | None:
    """The last day counts in full, in this host's time zone."""
    if until is None:
        return None
    try:
        day = datetime.date.fromisoformat(until) if isinstance(until, str) else until
        if isinstance(day, datetime.datetime):
            return day.timestamp()
        return datetime.datetime.combine(day, datetime.time(23, 59, 59)).timestamp()  # type: ignore[arg-type]
    except (TypeError, ValueError, OverflowError) as error:
        raise ConfigError(f"until is {until!r}; give the last day, such as '2030-12-31'") from error


def proposal_of(
    scope: StudyScope, data: str, offers: Mapping[str, DataOffer], submitter: str, now: float
) -> StudyProposal:
    """The proposal for the sites with these offers, by their ids. Raises ConfigError."""
    offered = [*dict.fromkeys(column for offer in offers.values() for column in offer.columns)]
    columns = offered
    if scope.columns is not None:
        spelt = ChainMap(*(matches(scope.columns, offer.columns) for offer in offers.values()))
        for name in scope.columns:
            if name not in spelt:
                raise unknown("columns:", name, offered)
        columns = [spelt[name] for name in scope.columns]
    on_tables = [name for name, entry in CATALOGUE.items() if entry.kind == "tables"]
    methods = scope.methods or DataRules("").methods
    for name in methods:
        if name not in on_tables:
            raise unknown("methods:", name, on_tables)
    end = now + _USUAL_SECONDS if scope.until is None else scope.until
    require(now < end <= now + _LONGEST_SECONDS, f"until is {local_time(end)}; give a day within the next ten years")
    return StudyProposal(
        data=data, sites=tuple(offers), submitter=submitter, purpose=scope.purpose,
        columns=tuple(dict.fromkeys(columns)), methods=tuple(dict.fromkeys(methods)), created=now, expires=end,
    )  # fmt: skip


def earlier_study(studies: Iterable[StudyRecord], scope: StudyScope, new: StudyProposal) -> StudyRecord | None:
    """The study that a new proposal repeats. It counts even if sites have refused it, so that none is asked twice."""
    for study in studies:
        old = study.proposal
        is_same = (old.submitter, old.data, old.purpose) == (new.submitter, new.data, new.purpose)
        has_columns = {*old.columns} >= {*new.columns} if scope.columns is None else {*old.columns} == {*new.columns}
        has_scope = has_columns and {*old.methods} == {*new.methods} and {*old.sites} >= {*new.sites}
        has_time = new.created < old.expires and scope.until in (None, old.expires)
        if is_same and has_scope and has_time and not study.is_withdrawn:
            return study
    return None
