"""Formats times, sizes and names for people."""

import math
import re
import time
from collections.abc import Collection, Sequence

__all__ = [
    "as_sentence",
    "clock",
    "counted",
    "listed",
    "number",
    "round_of",
    "short",
    "short_but_distinct",
    "size",
    "span",
]

_NAME_CHARACTERS = 24
_TODAY_SECONDS = 12 * 3600
_WORD = re.compile(r"[^\s,/_-]+[\s,/_-]*|[\s,/_-]+")  # with the separators after it


def clock(moment: float, utc_offset_seconds: int | None = None) -> str:
    """The time of day, by default the local one, with the date if it is not within twelve hours from now."""
    parts = time.localtime(moment) if utc_offset_seconds is None else time.gmtime(moment + utc_offset_seconds)
    near = abs(time.time() - moment) < _TODAY_SECONDS
    return time.strftime("%H:%M" if near else "%Y-%m-%d %H:%M", parts)


def span(seconds: float) -> str:
    """A duration in one unit.

    >>> span(5.2), span(2040), span(7300), span(200_000)
    ('5 s', '34 min', '2 h', '2 days')
    """
    for unit, length in (("days", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length:.0f} {unit}"
    return f"{max(0, seconds):.0f} s"


def size(count: float) -> str:
    """A number of bytes.

    >>> size(12), size(2_100_000), size(214e6)
    ('12 B', '2.1 MB', '214 MB')
    """
    for unit, scale in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= scale:
            return f"{count / scale:.{1 if count < 10 * scale else 0}f} {unit}"
    return f"{count:.0f} B"


def number(value: float, digits: int = 4) -> str:
    """A measured value with so many decimals, unless those would show too little of it or far too much.

    >>> number(0.25), number(3), number(-1e29), number(2e-7), number(0.0, 2)
    ('0.2500', '3', '-1.000e+29', '2.000e-07', '0.00')
    """
    if abs(value) >= 1e12 or 0 < abs(value) < 10.0**-digits:
        return f"{value:.3e}"
    if 0 < abs(value) < 0.01:  # so that 0.0014 and 0.0012 differ
        digits = max(digits, 1 - math.floor(math.log10(abs(value))))
    return str(value) if isinstance(value, int) else f"{value:.{digits}f}"


def short(name: str) -> str:
    """A name that fits into a sentence."""
    return name if len(name) <= _NAME_CHARACTERS else f"{name[: _NAME_CHARACTERS - 1]}…"


def short_but_distinct(names: Collection[str]) -> dict[str, str]:
    """The short form of each name. Names that begin alike lose the words that they share, or else stay whole.

    >>> [*short_but_distinct([f"fedavg with a long label, lr={lr}, momentum=0.9" for lr in (1, 2)]).values()]
    ['fedavg … lr=1, …', 'fedavg … lr=2, …']
    """
    forms = {}
    for name in names:
        alike = [set(_WORD.findall(other)) for other in names if other != name and short(other) == short(name)]
        shared = set.intersection(*alike) if alike else set()
        words = ("… " if word in shared and place else word for place, word in enumerate(_WORD.findall(name)))
        forms[name] = short(re.sub("(… )+", "… ", "".join(words)).rstrip())
    found = [*forms.values()]
    return {name: form if found.count(form) == 1 else name for name, form in forms.items()}


def listed(names: Sequence[str], most: int = 3, *, whole: bool = False) -> str:
    """Some names, and the number of the others. `whole`: whether long names stay as they are.

    >>> listed(["a"]), listed(["a", "b", "c"]), listed(["a", "b", "c", "d"])
    ('a', 'a, b and c', 'a, b and 2 more')
    """
    shown = [name if whole else short(name) for name in names[:most]]
    if len(names) > most:
        shown[-1] = f"{len(names) - most + 1:,} more"
    return " and ".join(filter(None, (", ".join(shown[:-1]), *shown[-1:])))


def counted(count: int, noun: str) -> str:
    """A number with its noun.

    >>> counted(1, "node"), counted(1000, "node")
    ('1 node', '1,000 nodes')
    """
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def round_of(round: int, rounds: int | None) -> str:
    """The number of a round, with that of all rounds if it is known.

    >>> round_of(2, 5), round_of(2, None)
    ('2 of 5', '2')
    """
    return f"{round} of {rounds}" if rounds else str(round)


def as_sentence(note: str) -> str:
    """A note with a capital letter and a full stop."""
    return f"{note[:1].upper()}{note[1:]}."
