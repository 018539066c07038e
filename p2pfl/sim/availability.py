"""Simulates when nodes are online: at random, optionally more often at night, or as a trace file says."""

import math
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

import msgspec

from p2pfl.bounds import bounded, check_bounds
from p2pfl.errors import ConfigError, require
from p2pfl.text import decode_text

__all__ = ["Availability", "AvailabilitySpec", "Spell"]

Spell = tuple[bool, float]
"""A period of a node: whether it is online, and the end in seconds of virtual time."""
_DAY = 86_400.0
_NIGHT_HOUR = 2.0  # when most nodes come online, with `day_swing`
_FOR_EVER: Spell = (True, math.inf)
_COLUMNS = ["seat", "seconds", "online"]


@dataclass(frozen=True, slots=True)
class AvailabilitySpec:
    """The table [availability] of a course file, used only in simulation. Only a trace takes servers offline."""

    online_seconds: float = bounded(0.0, least=0, below=math.inf)
    """Mean duration of a node's online periods; 0: always online."""
    offline_seconds: float = bounded(0.0, least=0, below=math.inf)
    """Mean duration of a node's offline periods; 0: never offline. An offline node loses its links and running jobs."""
    day_swing: float = bounded(0.0, least=0, most=1)
    """Daily variation of the rate at which nodes come back: higher by this share at 2:00, lower by it at 14:00; 0:
    constant."""
    start_hour: float = bounded(0.0, least=0, below=24)
    """Hour of the day at which the simulation begins."""
    trace: str = ""
    """A file with the online periods of nodes: rows `seat,seconds,online` (.csv), or objects with these keys
    (.jsonl). For a script, the seat is a site's index, or a name such as `server` or `edge-1`."""
    replaced: float = bounded(0.0, least=0, most=1)
    """In an open course among peers: the share of the nodes that are killed for good, one after the other. For each, a
    newcomer joins with the same data."""
    split: float = bounded(0.0, least=0, most=1)
    """In an open course among peers: the share of the rounds, in the middle of the run, in which even and odd seats
    cannot reach each other."""

    def __post_init__(self) -> None:
        check_bounds(self, "availability")
        require(
            (self.online_seconds > 0) == (self.offline_seconds > 0),
            f"availability.online_seconds is {self.online_seconds} and availability.offline_seconds is "
            f"{self.offline_seconds}; set both above 0, or leave both out",
        )
        require(
            not self.trace or Path(self.trace).suffix.lower() in _READERS,
            f"availability.trace is {self.trace!r}; name a file that ends in {' or '.join(_READERS)}",
        )


class Availability:
    """The online periods of all nodes in a world. Those of a seat depend only on the seed, not on other seats."""

    def __init__(
        self,
        spec: AvailabilitySpec,
        seed: int,
        n: int,
        coordinators: Container[int] = (),
        named: Mapping[str, int] | None = None,
    ) -> None:
        """`coordinators`: seats that stay online unless the trace says otherwise.

        `named`: seats other than 0 to n - 1, by the names that a trace uses for them.
        Raises ConfigError for an invalid file.
        """
        self._spec = spec
        self._seed = seed
        self._coordinators = coordinators
        self._traced = _read(Path(spec.trace), n, named or {}) if spec.trace else {}

    @property
    def quiet_seconds(self) -> float:
        """The longest time without any message that is still normal, because nodes may be offline."""
        traced = max((rows[-1][0] for rows in self._traced.values()), default=0.0)
        spec = self._spec
        return traced + 10 * spec.offline_seconds + (_DAY if spec.day_swing else 0)

    @property
    def moves_any(self) -> bool:
        """Whether any node is ever offline."""
        return bool(self._traced) or self._spec.online_seconds > 0

    def moves(self, seat: int) -> bool:
        """Whether this seat is ever offline."""
        return seat in self._traced or (self._spec.online_seconds > 0 and seat not in self._coordinators)

    def spells(self, seat: int) -> Iterator[Spell]:
        """The online and offline periods of a seat, starting at second 0. If they end, the last one lasts for ever."""
        if seat in self._traced:
            return _as_traced(self._traced[seat])
        return self._drawn(seat) if self.moves(seat) else iter((_FOR_EVER,))

    def uptimes(self, seat: int) -> Iterator[tuple[float, float]]:
        """The start and the end of each online period of a seat."""
        since = 0.0
        for online, until in self.spells(seat):
            if online:
                yield since, until
            since = until

    def online(self, seat: int, seconds: float) -> bool:
        """Whether this seat is online at a time."""
        return not self.moves(seat) or next(online for online, until in self.spells(seat) if until > seconds)

    def has_left(self, seat: int, seconds: float) -> bool:
        """Whether this seat is offline at a time and ever after."""
        if seat not in self._traced:
            return False
        return next(spell for spell in self.spells(seat) if spell[1] > seconds) == (False, math.inf)

    def _drawn(self, seat: int) -> Iterator[Spell]:
        """Draw periods with exponential durations. The first one is drawn from the long-run distribution."""
        spec, rng, now = self._spec, Random(f"{self._seed}/availability/{seat}"), 0.0
        back, away = self._rate(now) / spec.offline_seconds, 1 / spec.online_seconds
        online = rng.random() < back / (back + away)
        while True:
            now += rng.expovariate(1 / spec.online_seconds) if online else self._absence(rng, now)
            yield online, now
            online = not online

    def _absence(self, rng: Random, since: float) -> float:
        """Draw the duration of an offline period by thinning.

        P. A. W. Lewis and G. S. Shedler, "Simulation of Nonhomogeneous Poisson Processes by Thinning", Naval Research
        Logistics Quarterly 26(3), 1979.
        """
        most, now = 1 + self._spec.day_swing, since
        while True:
            now += rng.expovariate(most / self._spec.offline_seconds)
            if rng.random() * most <= self._rate(now):
                return now - since

    def _rate(self, seconds: float) -> float:
        """The rate of coming back online at this time of day, relative to the mean."""
        hours = seconds / 3600 + self._spec.start_hour - _NIGHT_HOUR
        return 1 + self._spec.day_swing * math.cos(2 * math.pi * hours / 24)


_Rows = list[tuple[float, bool]]


def _as_traced(rows: Sequence[tuple[float, bool]]) -> Iterator[Spell]:
    online = True
    for seconds, changed in rows:
        if changed != online:
            yield online, seconds
            online = changed
    yield online, math.inf


class _Row(msgspec.Struct, forbid_unknown_fields=True):
    """A row of a trace file: from this time on, the seat is online or offline."""

    seat: int | str
    seconds: float
    online: bool


def _read(path: Path, n: int, named: Mapping[str, int]) -> Mapping[int, _Rows]:
    """Read the rows of each seat. A seat is online before its first row, and keeps the state of its last row."""
    found: defaultdict[int, _Rows] = defaultdict(list)
    try:
        text = decode_text(path.read_bytes())
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"availability.trace: {path} cannot be read ({error}); name a file that exists") from error
    require(bool(text.strip()), f"availability.trace: {path} is empty; give lines of {', '.join(_COLUMNS)}")
    columns: Sequence[str] = _COLUMNS
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip(" \t,;") or line.startswith("sep="):  # Excel writes such a line
            continue
        if not found and set(header := _cells(line)) >= set(_COLUMNS):
            columns = header
            continue
        where = f"availability.trace: line {number} of {path}"
        try:
            row = _READERS[path.suffix.lower()](line, columns)
            seat = _seat_of(row, named)
        except (msgspec.DecodeError, ValueError, TypeError) as error:
            raise ConfigError(
                f"{where} is {line[:50]!r}; it must have the values {', '.join(_COLUMNS)}: {error}"
            ) from error
        require(row.seat in named or 0 <= seat < n, f"{where} has seat {seat}; the course has seats 0 to {n - 1}")
        _check_time(row, found[seat], where)
        found[seat].append((row.seconds, row.online))
    return dict(found)


def _seat_of(row: _Row, named: Mapping[str, int]) -> int:
    """Raises ValueError for a seat that is neither a number nor a known name."""
    if isinstance(row.seat, str) and row.seat in named:
        return named[row.seat]
    try:
        return msgspec.convert(row.seat, int, strict=False)
    except msgspec.ValidationError as error:
        choices = " or ".join(["a whole number", *named])
        raise ValueError(f"the seat must be {choices}") from error


def _cells(line: str) -> list[str]:
    """Split a line into cells. Spreadsheets may also use semicolons or tabs, and quotes."""
    mark = next((mark for mark in ";\t" if mark in line), ",")
    return [cell.strip().strip('"').strip().lower() for cell in line.split(mark)]


def _from_csv(line: str, columns: Sequence[str]) -> _Row:
    cells = _cells(line)
    if any(cells[len(columns) :]):
        raise ValueError(f"it has {len(cells)} cells")
    values = {name: cell for name, cell in zip(columns, cells, strict=False) if name in _COLUMNS}
    values["seconds"] = values.get("seconds", "").replace(",", ".")  # with semicolons between cells, 30,5 is a number
    return msgspec.convert(values, _Row, strict=False)


def _from_json(line: str, columns: Sequence[str]) -> _Row:
    return msgspec.json.decode(line, type=_Row)


_READERS: Mapping[str, Callable[[str, Sequence[str]], _Row]] = {".csv": _from_csv, ".jsonl": _from_json}


def _check_time(row: _Row, before: _Rows, where: str) -> None:
    require(0 <= row.seconds < math.inf, f"{where} has {row.seconds} seconds; it must be 0 or more, and finite")
    earlier = before[-1][0] if before else 0.0
    require(
        row.seconds >= earlier,
        f"{where} has {row.seconds} seconds, less than an earlier line of its seat; sort the lines by time",
    )
