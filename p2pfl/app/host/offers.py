"""Decides which course a joining node runs: the copy that it has stored, or one that the hub vouches for.

Any node may pass a course on, but none can change it. Nothing here needs torch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import msgspec
import orjson

from p2pfl.app.course.catalogue import FLOWER
from p2pfl.app.course.identity import agreed_hash, check_names
from p2pfl.app.host.joining import fetch_course, fetch_from_hub
from p2pfl.app.host.registrar import CourseText
from p2pfl.app.host.resume import StoredRun, begun
from p2pfl.app.host.service.process import ProcessOptions, SiteOptions
from p2pfl.app.host.service.site_access import access_of, appoint_managers
from p2pfl.app.runs.run_folder import finished_trials
from p2pfl.app.site.terms import Terms
from p2pfl.errors import ConfigError, CourseError, require
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node

__all__ = ["checked_tables", "course_to_play", "is_hubless", "readable", "store_course", "stored_text", "vouched"]

_JOINED = "joined"  # the journal entry with the course that this node has accepted


async def course_to_play(
    node: Node,
    options: ProcessOptions,
    say: Callable[[str], None],
    left: StoredRun | None,
    *,
    drafts: bool = False,
    flower: bool = False,
    chosen: bool = False,
) -> CourseText:
    """Wait until a peer offers a course. `left`: this node's unfinished run; `drafts`: see `fetch_course`.

    The course must suit this node's invitation, unless the user has `chosen` it by its file, or it is that of `left`.
    The offer of a run that this node has begun only shows that the run goes on. Raises CourseError. Raises
    ConfigError if the course is a whole Flower app and `flower` is not set, or the other way round.
    """
    known = None if left is None else (left.mark.run, left.mark.course)
    search = options.search if isinstance(options, SiteOptions) else ""
    require(not (flower and search), "--search is given, but a Flower app has no trials; omit it")
    trials = [mark for _, mark in finished_trials(options.runs, search, node.id)]
    ended = "--search names a search whose last trial this site has finished; omit it to join another course"
    require(not any(mark.is_last_trial for mark in trials), ended)
    accepted = known if left is not None and (left.mark.grant or stored_text(left.journal)) else None

    def check(course: CourseText, sender: str = "") -> None:
        if not chosen and (course.run, course.hash) != accepted and (access := access_of(node)) is not None:
            access.check(course.registrar, course.run, sender)

    over = [mark.run for mark in trials]
    offered = await fetch_course(node, say, options.peers, known, drafts=drafts, over=over, check=check)
    if _is_flower_app(offered) != flower:
        raise ConfigError(
            "the hub runs a course of p2pfl, not a whole Flower app; join with p2pfl join, or p2pfl client --flower"
            if flower
            else "the hub runs a Flower app; get its folder, and join with p2pfl flower join INVITATION APP"
        )
    course = await _trusted(node, offered, begun(options, node.id, run=offered.run), drafts=drafts)
    check(course)
    appoint_managers(node, course.registrar, course.text, course.run)
    return course


async def _trusted(node: Node, offered: CourseText, before: StoredRun | None, *, drafts: bool) -> CourseText:
    if before is None:
        return await vouched(node, offered, offered.registrar, drafts=drafts)
    stored = stored_text(before.journal)
    if stored is not None and stored.hash == offered.hash:
        return stored
    grant = before.mark.grant  # none in a run without a hub, nor in one of the first release
    if grant is None and (offered.hash != before.mark.course or Terms(before.course).is_hubless):
        return await vouched(node, offered, offered.registrar, drafts=drafts)
    if grant is None:
        return replace(offered, draft=False)
    return await vouched(node, offered, grant.registrar, drafts=drafts)


def is_hubless(course: CourseText) -> bool:
    """Whether a course is open and among peers. False if it is malformed, which its reader reports."""
    try:
        return Terms(orjson.loads(course.text)).is_hubless
    except (orjson.JSONDecodeError, AttributeError):
        return False


def _is_flower_app(course: CourseText) -> bool:
    try:
        return bool(orjson.loads(course.text)["course"]["name"] == FLOWER)
    except (orjson.JSONDecodeError, KeyError, TypeError):  # whoever reads the course reports that
        return False


async def vouched(node: Node, offered: CourseText, hub: str, *, drafts: bool = False) -> CourseText:
    """The offered course if the node with the id `hub` has signed it; otherwise the course that the hub itself sends.

    An older p2pfl neither signs a course nor passes the signature on. Raises CourseError.
    """
    signer = node.transport.signer
    if offered.registrar == hub and (signer is None or offered.is_genuine(signer.verifies)):
        return offered
    if is_hubless(offered):  # its author may be gone, and every p2pfl that knows such courses passes the signature on
        raise CourseError("the peer's course lacks the signature of its author; name another node with --peers")
    course = await fetch_from_hub(node, hub, drafts=drafts)
    if course.registrar != hub:
        raise CourseError(f"{node.peer(hub).label} is not the hub of its course; name the hub's address with --peers")
    return course


def stored_text(journal: Journal) -> CourseText | None:
    """The course that this node has accepted for a run; None if an older p2pfl has not stored it."""
    joined = journal.kept(_JOINED)
    return None if joined is None else msgspec.json.decode(str(joined["course"]), type=CourseText)


async def store_course(journal: Journal, course: CourseText) -> None:
    """Store the course that this node has accepted. Raises JournalError."""
    await journal.keep(_JOINED, {"course": msgspec.json.encode(course).decode()})


@contextmanager
def readable() -> Iterator[None]:
    """Raise CourseError if the block fails on tables that no course file can have."""
    try:
        yield
    except (orjson.JSONDecodeError, msgspec.ValidationError, AttributeError, KeyError, TypeError) as error:
        raise CourseError(f"the peer's course cannot be read: {error}; install the same p2pfl on both hosts") from error


def checked_tables(course: CourseText) -> dict[str, Any]:
    """The course as nested tables, after checking its hash. Raises CourseError."""
    with readable():
        tables = msgspec.convert(orjson.loads(course.text), dict[str, Any])
        agreed = agreed_hash(tables)
        check_names(course.run, tables["course"]["name"])
        if tables["topology"]["file"] and not tables["topology"]["text"]:  # a later reader would open that file
            raise CourseError(
                "the peer's course names a topology file without its text; install the same p2pfl on both hosts"
            )
    if agreed != course.hash:
        raise CourseError("the hash of the peer's course does not match its text; install the same p2pfl on both hosts")
    return tables
