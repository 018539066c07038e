"""The lines of sent.jsonl, and their totals. There is no I/O here."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby

import msgspec

from p2pfl.formats.journal_files import is_sent_total

__all__ = ["MAX_RECIPIENTS", "SentItem", "SentTotal", "items_in", "merge_sent", "totals_of"]

MAX_RECIPIENTS = 10_000


class SentItem(msgspec.Struct, kw_only=True):
    """Something that left this host: the messages of one kind in one round."""

    time: float
    round: int
    what: str
    """For example "model update, masked"."""
    to: list[str]
    """The names of the recipients. `PrivacyStatus.sent` has only the first few of them."""
    recipients: int = 1
    bytes: int
    """For all recipients together."""
    epsilon: float | None = None
    """The privacy budget that was spent after it."""


class SentTotal(SentItem, kw_only=True):
    """The sum of several items of one kind. `time` and `round` are those of the last one."""

    kind: str
    since: float
    first_round: int
    rounds: int
    items: int


def merge_sent(items: dict[tuple[int, str], SentItem], line: SentItem) -> None:
    """Add a line to the item of its round and kind."""
    if (item := items.setdefault((line.round, line.what), line)) is not line:
        item.recipients += line.recipients
        item.bytes += line.bytes
        item.to += line.to[: MAX_RECIPIENTS - len(item.to)]


def items_in(lines: Iterable[bytes]) -> Iterator[SentItem]:
    """The items in these lines. Lines about equal messages that left together become one item."""
    for _, together in groupby(_decoded(lines), lambda line: line.time):
        merged: dict[tuple[int, str], SentItem] = {}
        for line in together:
            merge_sent(merged, line)
        yield from merged.values()


def _decoded(lines: Iterable[bytes]) -> Iterator[SentItem]:
    for line in lines:
        with suppress(msgspec.DecodeError):  # cut by a crash or a full disk
            yield msgspec.json.decode(line, type=SentTotal if is_sent_total(line) else SentItem)


def totals_of(items: Iterable[SentItem]) -> list[SentTotal]:
    """One total for each kind, with up to 10,000 recipients. The items may begin with earlier totals."""
    totals: dict[str, SentTotal] = {}
    names: dict[str, dict[str, None]] = {}  # the recipients, by kind
    for item in items:
        if isinstance(item, SentTotal):
            totals[item.kind] = msgspec.structs.replace(item)
            names[item.kind] = dict.fromkeys(item.to)
            continue
        if item.what not in totals:
            totals[item.what] = _empty_total(item)
            names[item.what] = {}
        _add(totals[item.what], item)
        if len(names[item.what]) < MAX_RECIPIENTS:
            names[item.what].update(dict.fromkeys(item.to))
    for kind, total in totals.items():
        total.to = [*names[kind]][:MAX_RECIPIENTS]
        total.recipients = len(total.to)
        total.what = f"{kind}: the total of rounds {total.first_round} to {total.round}"
    return sorted(totals.values(), key=lambda each: each.time)


def _empty_total(first: SentItem) -> SentTotal:
    return SentTotal(
        time=0, round=-1, what="", to=[], bytes=0, kind=first.what, since=first.time, first_round=first.round,
        rounds=0, items=0,
    )  # fmt: skip


def _add(total: SentTotal, item: SentItem) -> None:
    if item.round != total.round:
        total.rounds += 1
    total.time = item.time
    total.round = item.round
    total.items += 1
    total.bytes += item.bytes
