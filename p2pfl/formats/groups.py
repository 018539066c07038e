"""Migrates the folders of scripts. group_states.py converts what a group among peers has named by its hash."""

import base64
import hashlib
import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from p2pfl.errors import JournalError
from p2pfl.formats.draft import Draft

__all__ = ["STEPS"]

_UNNAMED = "courses/_"
_MEANS = "means.jsonl"
_WEIGHTS_CALL = "the weights of round.average"
# In the folder of a site, or in that of `p2pfl launch`: the run without a name, named runs, and those with a topology.
_HOMES = tuple(f"{site}{home}" for site in ("", "site-*/*/") for home in ("", "runs/*/", "courses/*/"))
_STARTS = tuple(f"{home}starts.json" for home in _HOMES)


class _Facts(msgspec.Struct):
    """The part of script.json that the steps need."""

    hub: str = ""
    seat: int = 0
    name: str | None = None
    settings: dict[str, str] = {}
    names: dict[int, str] | None = None  # since format 11


class _HistoryLine(msgspec.Struct):
    round: int | None
    numbers: dict[str, float]
    counted: list[str]


class _Mean(msgspec.Struct):
    """A line of means.jsonl."""

    maker: int
    round: int
    seats: list[int]
    ids: list[str]
    weight: float


def _name_run(folder: Draft) -> None:
    """Give a server's run the place of its name. Format 8 has a server's only run in that of the run without one."""
    facts = _facts_in(folder, f"{_UNNAMED}/script.json")
    if facts is None or not facts.name:
        return
    is_plain = re.fullmatch(r"[a-z0-9][a-z0-9_.-]{0,99}", facts.name)
    home = facts.name if is_plain else f"_{hashlib.sha256(facts.name.encode()).hexdigest()[:16]}"
    if not (folder.path / "courses" / home).exists():
        folder.rename(_UNNAMED, f"courses/{home}")


def _record_means(home: Draft) -> None:
    """Add the means to means.jsonl that format 8 has only in the history. That does not know their weights."""
    facts = _facts_in(home, "script.json")
    # From format 11 on, an endless run forgets its first means, and the names in the history do not tell the seats.
    if facts is None or facts.names is not None:
        return
    has_server = "course.quorum" in facts.settings
    if has_server and facts.seat != 0:  # only the hub keeps the record
        return

    recorded = _content(home, _MEANS)
    first = next(_lines(recorded, _Mean), None)
    if first is not None and first.round == 0:
        return
    history = _lines(_content(home, "group.history.jsonl"), _HistoryLine)
    counted = {line.round - 1: line.counted for line in history if line.round and "round.average" in line.numbers}
    lacking = sorted(round for round in counted if counted[round] and (first is None or round < first.round))
    if not lacking:
        return

    first_site = 1 if has_server and facts.settings.get("course.server_trains") != "true" else 0
    holders = _holders(home, facts)
    lines = []
    for round in lacking:
        seats = [first_site + int(name.removeprefix("site-")) for name in counted[round]]
        # Readers pair the ids with the seats, so a mean has all or none.
        ids = [holders[seat] for seat in seats] if holders.keys() >= set(seats) else []
        lines.append(msgspec.json.encode(_Mean(facts.seat, round, seats, ids, 0.0)) + b"\n")
    home.write(_MEANS, b"".join(lines) + recorded)


def _holders(home: Draft, facts: _Facts) -> dict[int, str]:
    """The ids by their seats. Only the hub has stored more than its own."""
    from p2pfl.journal.state import parse  # noqa: PLC0415 - loads numpy, which most readers do not need

    holders = {0: facts.hub}
    with suppress(JournalError):
        stored, _ = parse(_content(home, "kept-seats.safetensors"))
        holders |= {int(seat): str(holder) for seat, holder in stored.items() if seat.isdecimal() and holder}
    return holders


def _sum_weights(home: Draft) -> None:
    """Turn the stored mean of the sites' weights, which gossip has pooled in format 8, into their sum."""
    for path in sorted(home.path.glob("result-*.json")):
        content = _content(home, path.name)
        if _WEIGHTS_CALL.encode() not in content:
            continue
        with suppress(KeyError, TypeError, ValueError, struct.error):  # the run's own reader names the damage
            outcome = msgspec.json.decode(content)
            call = outcome["call"]
            if call["name"] == _WEIGHTS_CALL and call["operation"] == "average":
                (mean,) = struct.unpack("<d", base64.b64decode(outcome["content"]))
                call["operation"] = "sum"
                outcome["content"] = struct.pack("<d", mean * len(outcome["seats"]))
                home.write(path.name, msgspec.json.encode(outcome))


def _note_ends(folder: Draft) -> None:
    """Say in each starts.json whether its program has ended normally. Format 11 knows only if it has left the group.

    A program has ended if all runs in its folder are finished. Otherwise it must get past them to resume the others.
    """
    starts = {}
    for path in (path for pattern in _STARTS for path in sorted(folder.path.glob(pattern))):
        name = path.relative_to(folder.path).as_posix()
        with suppress(ValueError):  # the run's own reader names the damage
            starts[name] = msgspec.json.decode(_content(folder, name), type=dict[str, Any])
    has_ended = all(start.get("is_finished") for start in starts.values())
    for name, start in starts.items():
        if "has_ended" not in start:
            folder.write(name, msgspec.json.encode(start | {"has_ended": has_ended}))


def _record_stops(folder: Draft) -> None:
    """Turn each spoilt.txt into a stop.json. Format 11 has the word in its first line, and does not know the round."""
    for path in (path for home in _HOMES for path in sorted(folder.path.glob(f"{home}spoilt.txt"))):
        name = path.relative_to(folder.path)
        word = _content(folder, name.as_posix()).decode(errors="replace").partition("\n")[0]
        record = name.with_name("stop.json").as_posix()
        if not _content(folder, record):
            folder.write(record, msgspec.json.encode({"stop": {"word": word}, "is_own": True}))


def _facts_in(folder: Draft, name: str) -> _Facts | None:
    """None if the file is missing or damaged."""
    try:
        return msgspec.json.decode(_content(folder, name), type=_Facts)
    except ValueError:
        return None


def _content(folder: Draft, name: str) -> bytes:
    """Empty for a missing file. Raises JournalError, so that no file is replaced only because it cannot be read."""
    try:
        return folder.read(name)
    except FileNotFoundError, NotADirectoryError:
        return b""
    except OSError as error:
        raise JournalError(f"{folder.path / name} cannot be read: {error.strerror or error}") from error


def _lines(content: bytes, kind: Any) -> Iterator[Any]:
    for line in content.splitlines():
        with suppress(ValueError):  # a crash has cut it
            yield msgspec.json.decode(line, type=kind)


STEPS = (_name_run, _record_means, _sum_weights, _note_ends, _record_stops)
