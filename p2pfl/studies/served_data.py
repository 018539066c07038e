"""A data set that a site serves: its frozen versions, its offer, and its table as a course reads it."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import asdict, fields, replace
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from p2pfl.app.course.building.site_tables import reading_spec, whole_table
from p2pfl.app.course.config import Config
from p2pfl.app.course.permission import host_part
from p2pfl.app.course.run_files import SITE_STATE
from p2pfl.app.host.options import LocalData, NodeOptions
from p2pfl.app.host.site_data import SiteData
from p2pfl.app.terminal.console import Display
from p2pfl.data.names import matches
from p2pfl.data.site_table import SiteTable
from p2pfl.data.specs import DataSpec, OwnExport, SiteSpec
from p2pfl.data.tables.cells import Grid, read_grid
from p2pfl.errors import ConfigError, require
from p2pfl.privacy.policy import Policy
from p2pfl.studies.jobs import DataOffer
from p2pfl.studies.row_record import RowRecord, RowSets, row_sets
from p2pfl.studies.site_file import DataRules
from p2pfl.studies.store import load, save
from p2pfl.topology.file import toml_value

__all__ = ["ServedData"]

_UNTOLD = ("code", "columns", "person", "values")  # rules that name what only the site should know


class _Version(msgspec.Struct, frozen=True):
    number: int
    file: str
    export: OwnExport
    person: str
    places: list[int]
    """The number of each row in the record of rows. A row keeps it in later versions, as long as it is unchanged."""
    size: int
    """The number of places that all versions have used."""


class ServedData:
    """Jobs read a frozen copy, which is parsed once. Its methods raise ConfigError and JournalError."""

    def __init__(self, name: str, rules: DataRules, home: Path, ledgers: Path) -> None:
        self.name, self.rules, self.folder = name, rules, home / SITE_STATE / "data" / name
        self.source = home / Path(rules.path).expanduser()
        self.options = NodeOptions(**asdict(rules.policy), privacy_ledgers=ledgers, privacy_data=rules.ledger)
        self._parsed: tuple[DataSpec, SiteTable] | None = None
        self.rows = RowRecord(self.folder / "rows", rules.policy.rows)
        self.version, self._places, self._size = 0, list[int](), 0
        if (kept := load(self.folder / "version.json", _Version)) is None:
            self.publish()
            return
        self.version, self.file = kept.number, self.folder / kept.file
        self.grid, self._places, self._size = self._read(self.file), kept.places, kept.size
        if (kept.export, kept.person) != (rules.export, rules.policy.person):  # stored answers no longer hold
            self._advance(self.file, self.grid, kept.places)

    def publish(self) -> None:
        """Freeze the present content of the file as the next version."""
        copy, policy = self.folder / str(self.version + 1) / self.source.name, self.rules.policy
        try:
            save(copy, self.source.read_bytes())
        except OSError as error:
            raise ConfigError(f"data.{self.name}.path: {self.source}: {error.strerror}; correct site.toml") from error
        try:
            grid = self._read(copy)
            former = dict[int, int]()
            if self.version:
                former, changed = _compared(self.grid, grid, policy.person)
                require(
                    changed >= policy.rows or (not changed and grid.columns.keys() != self.grid.columns.keys()),
                    f"min_rows is {policy.rows}, but {self.source.name} differs from version {self.version} in "
                    f"{changed} persons, whom two answers would show; publish it when more have changed",
                )
        except ConfigError:
            copy.unlink()
            raise
        unused, rows = count(self._size), range(len(grid.lines))
        self._advance(copy, grid, [self._places[former[row]] if row in former else next(unused) for row in rows])

    def _read(self, file: Path) -> Grid:
        person = self.rules.policy.person
        wanted = [name for name in (person, *self.rules.export.names.values()) if name]
        grid = read_grid(file, wanted)
        for name in wanted:
            lacking = f"site.toml names the column {name!r}, but the data {self.name} have none; correct the name"
            require(bool(matches([name], grid.columns)), lacking)
        for name in matches([person] if person else [], grid.columns).values():
            require(("",) not in _rows(grid, [name]), f"person is {name!r}, but some rows have none; remove these rows")
        return grid

    def _advance(self, file: Path, grid: Grid, places: list[int]) -> None:
        name, size = str(file.relative_to(self.folder)), max(self._size, max(places, default=0) + 1)
        kept = _Version(self.version + 1, name, self.rules.export, self.rules.policy.person, places, size)
        save(self.folder / "version.json", kept)
        self.version, self.file, self.grid, self._places, self._size = kept.number, file, grid, places, size

    def table(self, spec: DataSpec) -> SiteTable:
        """All rows, as a localised course reads them. Most jobs read them like the one before."""
        if (parsed := self._parsed) is None or parsed[0] != reading_spec(spec):
            parsed = self._parsed = reading_spec(spec), whole_table(spec, self.grid)
        return parsed[1]

    def sets_of(self, config: Config[Any]) -> RowSets:
        """The sets of rows of a localised course, comparable with those of earlier versions."""
        table, size = self.table(config.data), -(-self._size // 8) * 8
        unnamed = f"data.person: some rows have no value in {config.data.person!r}; publish the table without them"
        require(len(table) == len(self._places), unnamed)
        found, places = row_sets(config, table, self.rules.policy.rows), size - 1 - np.array(self._places)

        def placed(rows: int) -> int:
            bits = np.zeros(size, bool)
            bits[places] = np.unpackbits(np.frombuffer(rows.to_bytes(-(-len(table) // 8)), np.uint8), count=len(table))
            return int.from_bytes(np.packbits(bits).tobytes())

        persons = np.full(size, len(table))  # rows that are gone count as one person
        persons[places] = found.persons
        return RowSets({placed(rows): name for rows, name in found.sets.items()}, persons)

    def offer(self) -> DataOffer:
        """What other members may know of these data, with the study's names for the columns."""
        policy, export, ledgers = self.rules.policy, self.rules.export, self.options.ledgers
        spelt = matches([*export.names.values(), policy.person], self.grid.columns)
        theirs = {spelt[mine]: name for name, mine in export.names.items()}
        sources = (mine for name in export.computed for mine in export.sources(name))
        dropped = matches((*export.drop, *sources), self.grid.columns).values()
        columns = [theirs.get(n, n) for n in self.grid.columns if policy.allows_column(n) and n not in dropped]
        columns += [name for name in export.computed if all(map(policy.allows_column, export.sources(name)))]
        given = (each.name for each in fields(Policy) if getattr(policy, each.name) != each.default)
        rules = {name: getattr(policy, name) for name in given if name not in _UNTOLD}
        rules |= {"methods": self.rules.methods, "jobs_per_day": self.rules.jobs_per_day}
        left = None
        if limit := ledgers.example_limit or ledgers.limit:
            with ledgers.of_data(0, create=False, unit="example" if ledgers.example_limit else "node") as ledger:
                left = max(0.0, limit.epsilon - ledger.spent.epsilon(limit.delta))
        told = tuple(f"{name} = {toml_value(value)}" for name, value in rules.items())
        person = policy.person and theirs.get(spelt[policy.person], policy.person)
        return DataOffer(self.name, self.version, tuple(columns), person, told, left)

    def reader(self, course: Config[Any]) -> SiteData:
        """The reader that a host with this site's policy and names would have."""
        names, theirs, mine = self.rules.export.names, course.data.person, self.rules.policy.person
        if theirs and mine and not matches([theirs], [*self.grid.columns, *names]):
            names = {name: own for name, own in names.items() if own != mine} | {theirs: mine}
        computed = map(":=".join, self.rules.export.computed.items())
        options = replace(self.options, column=(*map("=".join, names.items()), *computed))
        local = LocalData(str(self.file), drop=self.rules.export.drop)
        return SiteData(options, local, Display(as_json=False, total=0, quiet=True, bar=False), own_course=False)

    def localised(self, course: Config[Any], seat: int) -> Config[Any]:
        """A submitter's course with this site's file and names, and without the columns that its policy bars."""
        config = host_part(course, None, str(self.file), self.rules.policy.code)
        found = self.reader(config).export(config, seat)
        export = replace(self.rules.export, names=found.names, drop=found.drop)
        return replace(config, data=SiteSpec.of(config.data, export))


def _compared(old: Grid, new: Grid, person: str) -> tuple[dict[int, int], int]:
    """The old number of each unchanged row, and the fewest persons whose rows differ in the columns of both tables."""
    common = matches(dict.fromkeys(filter(None, (person, *old.columns))), new.columns)
    before, former, come = defaultdict(list), {}, []
    for number, row in enumerate(_rows(old, [matches([name], old.columns)[name] for name in common])):
        before[row].append(number)
    for number, row in enumerate(_rows(new, list(common.values()))):
        if before[row]:
            former[number] = before[row].pop(0)
        else:
            come.append(row)
    gone = [row for row, numbers in before.items() for _ in numbers]
    return former, len({row[0] for row in gone + come}) if person else max(len(gone), len(come))


def _rows(grid: Grid, names: list[str]) -> list[tuple[str, ...]]:
    texts = (grid.columns[name].cast(str).str.strip_chars().fill_null("") for name in names)
    return list(zip(*(each.cast(float, strict=False).cast(str).fill_null(each) for each in texts), strict=True))
