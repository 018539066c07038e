"""Formats a status as text for a terminal."""

from collections.abc import Iterator

from p2pfl.host.monitoring.status import MemberStatus, NodeStatus
from p2pfl.host.monitoring.words import clock, number, round_of, short, size, span
from p2pfl.peer_protocol.status.pooled import MEAN
from p2pfl.results.report.pooled_text import NUMBER_COLUMNS, bars, counted_rows, loop_title, number_cells, unit_of
from p2pfl.text import aligned, one_line

__all__ = ["pooled_blocks", "status_text"]

_UNKNOWN = "not known"
_MAX_MEMBERS = 24
_MAX_CURVES = 12
_NAME_CHARACTERS = 40
_MARKS = {"missing": "x", "warning": "!", "over": " "}


def status_text(status: NodeStatus) -> str:
    """The lines of a status, without control characters."""
    head = [": ".join(filter(None, (status.run, status.about)))]
    sentence = ["".join(phrase.text for phrase in status.sentence), status.detail]
    if status.command:
        sentence.append(f"Others join with: {status.command}")
    numbers = aligned(_numbers(status))
    blocks = [head, sentence, status.verdict, [*_troubles(status)], numbers, *pooled_blocks(status, _MAX_CURVES)]
    blocks += _members(status), _changes(status)
    return "\n\n".join("\n".join(one_line(line) for line in block if line) for block in blocks if any(block))


def pooled_blocks(status: NodeStatus, most: int | None = None) -> Iterator[list[str]]:
    """The lines about each loop of a script: so many of its numbers, and the members that have missed a mean."""
    loops = status.pooled
    for loop in loops:
        pooled = [curve for curve in loop.curves if curve.name != MEAN]  # that one only counts the sites
        unit, curves = unit_of(loop), pooled[:most]
        rows = [(one_line(each.name)[:_NAME_CHARACTERS], *number_cells(each, unit), bars(each)) for each in curves]
        lines = aligned([(loop_title(loop, loops), *NUMBER_COLUMNS, ""), *rows]) if rows else []
        if len(curves) < len(pooled):
            lines.append(f"and {len(pooled) - len(curves):,} more; p2pfl report lists them")
        if loop.models and rows:
            lines.append(f"these describe {loop.models}")
        absent = [(name, missed) for name, _, missed in counted_rows(loop) if missed != "none"]
        yield lines + [
            one_line(f"{name} was not counted in {unit}{'s' * (not at.isdecimal())} {at}") for name, at in absent
        ]


def _troubles(status: NodeStatus) -> Iterator[str]:
    for row in status.troubles:
        yield f"{_MARKS[row.kind]} {row.title}{row.note and ', '}{row.note}"
        yield from (f"    {line}" for line in (row.meaning, row.advice, row.command) if line)


def _numbers(status: NodeStatus) -> Iterator[tuple[str, ...]]:
    machine, privacy, ended = status.machine, status.privacy, status.last_round_ended
    group = status.group
    unit = "round" if group is None else group.unit
    yield unit, round_of(status.round, status.rounds) if status.rounds or status.round else _UNKNOWN
    if group is not None and status.state not in ("finished", "stopped"):
        yield "leader", group.leader or "none"
        yield "waits for", ", ".join(group.waits_for) or "nobody"
    if ended is not None:
        ago = "" if status.state in ("finished", "stopped") else f", {span(status.time - ended)} ago"
        yield f"last {unit} ended", f"{clock(ended, status.utc_offset_seconds)}{ago}"
    values = (f"{number(point.value)} after round {point.round}" for point in reversed(status.curve))
    if group is not None:
        if status.curve:
            yield f"last {unit} took", f"{status.curve[-1].value:.2f} s"
    elif status.result is None and not status.pooled:
        yield status.metric.replace("_", " "), next(values, status.curve_note or _UNKNOWN)
    if status.turnover is not None:
        yield status.turnover.title, f"{status.turnover.present:,} ({status.turnover.totals})"
    if status.spectral_gap is not None:
        yield "spectral gap", f"{status.spectral_gap:.4f}"
    if group is None or not status.simulated:  # a simulated script has no host of its own
        yield "traffic", _sizes("{} sent, {} received", machine.sent_bytes, machine.received_bytes)
        yield "disk", _sizes("{} free", machine.disk_free_bytes)
        yield "memory", _sizes("{} of {}", machine.memory_bytes, machine.memory_total_bytes)
    for name, said in (
        ("has left this host", privacy.left),
        ("who can read one update", privacy.readers),
        ("privacy budget spent", privacy.spent),
    ):
        yield name, f"{said.answer}{said.detail and '. '}{said.detail}"


def _sizes(form: str, *counts: int | None) -> str:
    return _UNKNOWN if None in counts else form.format(*(size(count or 0) for count in counts))


def _members(status: NodeStatus) -> list[str]:
    """A table of the nodes that this one sees, the missing and relayed ones first."""
    everybody = filter(None, (status.coordinator, *status.members))
    seen = [member for member in everybody if status.group or member.state != "unknown" or member.link != "none"]
    if not seen or status.state in ("finished", "stopped"):
        return []
    seen.sort(key=lambda member: (member.state != "missing", member.link != "relayed"))
    rows = [_member(member, status) for member in seen[:_MAX_MEMBERS]]
    more = [f"and {len(seen) - len(rows):,} more; --json lists them"] if len(seen) > len(rows) else []
    return aligned([("seat", "name", "id", "link", "since", "state" if status.peers else "this round"), *rows]) + more


def _changes(status: NodeStatus) -> list[str]:
    """The latest comings and goings in an open course, newest first."""
    changes = [] if status.turnover is None else status.turnover.changes
    rows = [(clock(each.time, status.utc_offset_seconds), f"round {each.round:,}", each.text) for each in changes]
    return ["latest changes", *aligned(rows)] if rows else []


def _member(member: MemberStatus, status: NodeStatus) -> tuple[str, ...]:
    link = "this node" if member.own else f"relayed by {short(member.carrier)}" if member.carrier else member.link
    since = ""
    if member.since is not None:
        since = f"{clock(member.since, status.utc_offset_seconds)}, {span(status.time - member.since)}"
    state: str = "coordinates" if member is status.coordinator and member.state != "missing" else member.state
    if status.peers is not None and member.state != "missing":
        flags = {"leads": member.leads, "slow": member.slow, "left out": member.left_out}
        state = ", ".join(word for word, is_set in flags.items() if is_set) or "alive"
    if member.note:
        state += f": {member.note}"
    if member.awaited:
        state += ", awaited"
    progress = "" if member.progress is None else f", {member.progress:.0%}"
    return (
        str(member.seat) if member.seat >= 0 else "-",
        short(member.name),
        "-" if status.simulated else member.id[:10],
        link,
        since,
        state + progress,
    )
