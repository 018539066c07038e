"""A data set that a site serves: its frozen versions, its offer, and its table as a course reads it."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, fields, replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec import field
from numpy.typing import NDArray

from p2pfl.course.building.cell_uses import with_cell_uses
from p2pfl.course.building.site_tables import columns_read, reading_spec, whole_table
from p2pfl.course.config import Config
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.hosting.site_data import SiteData
from p2pfl.course.permission import host_part
from p2pfl.course.run_files import SITE_STATE
from p2pfl.data.column_rule import ColumnRule
from p2pfl.data.doubts import REPEATS, TOTAL, doubt_sentence
from p2pfl.data.names import listed, matches
from p2pfl.data.site_table import Counts, SiteTable
from p2pfl.data.specs import OwnExport, SiteSpec
from p2pfl.data.table_readers.cells import Grid, read_grid
from p2pfl.data.table_readers.ids import must_be_settled
from p2pfl.errors import ConfigError, require
from p2pfl.host.monitoring.words import counted
from p2pfl.privacy.policy import Policy
from p2pfl.studies.jobs.jobs import DataOffer
from p2pfl.studies.jobs.store import load, save
from p2pfl.studies.rows.dictionary_file import DataDictionary, read_dictionary, write_dictionary
from p2pfl.studies.rows.erasure import erase
from p2pfl.studies.rows.frozen_table import FrozenTable, completed
from p2pfl.studies.rows.job_reading import differing_setting
from p2pfl.studies.rows.row_changes import RowChanges, compared
from p2pfl.studies.rows.row_record import RowRecord, RowSets, row_sets
from p2pfl.studies.rows.span_record import SpanRecord
from p2pfl.studies.sites.site_file import DataRules
from p2pfl.terminal.console import Display
from p2pfl.text import name_key, toml_value

__all__ = ["ServedData"]

_READINGS = 8  # of the frozen copy that stay in memory, so that methods can alternate
_UNTOLD = ("code", "columns", "person", "values")  # rules that name what only the site should know


class _Version(msgspec.Struct, frozen=True):
    number: int
    file: str
    export: OwnExport
    person: str
    places: list[int]
    """The number of each row in the record of rows. A row keeps it in later versions, also if it is corrected."""
    size: int
    """The number of places that all versions have used."""
    dictionary: DataDictionary = field(default_factory=DataDictionary)
    edits: dict[str, dict[int, bytes]] = {}
    """By column and version: the places whose cell has changed, as a bitmap."""
    first_names: dict[str, str] = {}
    """For each renamed column, its first name. `edits` and the record of rows know it by that."""


class ServedData:
    """Jobs read a frozen copy, which is parsed once. Its methods raise ConfigError and JournalError."""

    def __init__(self, name: str, rules: DataRules, home: Path, ledgers: Path) -> None:
        self.name, self.rules, self.folder = name, rules, home / SITE_STATE / "data" / name
        self.source = home / Path(rules.path).expanduser()
        self.dictionary_file = home / f"{name}.dictionary.toml"
        self._policy = rules.policy  # as in site.toml; the dictionary may add the person
        self._ledgers = ledgers
        self.rows = RowRecord(self.folder / "rows", rules.policy.rows)
        kept = load(self.folder / "version.json", _Version)
        self._kept = kept or _Version(0, "", rules.export, "", [], 0)
        self.notes = self._reopen() if kept else self.publish()
        """Lines for the site's user when the service starts."""

    @property
    def version(self) -> int:
        """The number of the version that jobs read."""
        return self._kept.number

    @property
    def file(self) -> Path:
        """The frozen copy."""
        return self._frozen.file

    @property
    def grid(self) -> Grid:
        """The cells of the frozen copy, as the dictionary reads them."""
        return self._frozen.grid

    # -- versions --------------------------------------------------------------------------------------------------

    def publish(self) -> list[str]:
        """Freeze the present content of the file and of the dictionary as the next version. Returns lines to tell."""
        copy, given = self.folder / str(self.version + 1) / self.source.name, self._given()
        try:
            content = self.source.read_bytes()
        except OSError as error:
            raise ConfigError(f"data.{self.name}.path: {self.source}: {error.strerror}; correct site.toml") from error
        is_same_file = self.version > 0 and (self.file.name, self.file.read_bytes()) == (copy.name, content)
        if is_same_file and given == self._frozen.dictionary:
            self._show(given)
            return ["neither the file nor its data dictionary has changed", *self._findings()]
        save(copy, content)
        try:
            # Under noise, no patient's cell may decide how the others are read.
            new = self._read(copy, self._cells(copy, given), given, settles=not self._policy.epsilon_rules)
            if self.version and (misfit := _misfit(self._frozen, new)):
                raise ConfigError(f"nothing is published, as most cells of a column cannot be read: {misfit}")
            if new.has_total:
                raise ConfigError(f"{copy.name}, line {new.grid.lines[-1]} looks like a total; remove the line")
        except ConfigError:
            erase(copy.parent)
            raise
        return self._advance(self._frozen if self.version else None, new, is_same_file=is_same_file)

    def _reopen(self) -> list[str]:
        """Read the frozen copy. A change of site.toml or of the dictionary makes a new version of it."""
        kept, given = self._kept, self._given()
        cells = self._cells(file := self.folder / kept.file, given)
        stored = completed(kept.dictionary, file, cells, kept.export, kept.person, settles=False)
        old = FrozenTable.read(file, cells, stored, kept.export, kept.person)
        if not self.dictionary_file.exists():  # a missing file changes no reading
            given = stored
        is_same = (kept.export, kept.person) == (self.rules.export, self._person(given))
        if is_same and given == stored:
            self._store(old, msgspec.structs.replace(kept, dictionary=stored))
            self._show(stored)
            return self._findings()
        new = self._read(file, cells, given, settles=False)
        if not (misfit := _misfit(old, new)):
            return self._advance(old, new, is_same_file=True)
        # The dictionary may be meant for the next file, and `publish` needs this service.
        unapplied = f"note: {self.dictionary_file.name} does not fit the frozen copy, and waits for `p2pfl publish`"
        if (kept.export, kept.person) == (self.rules.export, self._person(stored)):
            self._store(old, msgspec.structs.replace(kept, dictionary=stored))
            return [f"{unapplied}: {misfit}", *self._findings()]
        return self._advance(old, self._read(file, cells, stored, settles=False), is_same_file=True, shows=False)

    def _given(self) -> DataDictionary:
        return read_dictionary(self.dictionary_file) or self._kept.dictionary

    def _person(self, dictionary: DataDictionary) -> str:
        mine, theirs = dictionary.person, self._policy.person
        two = f"person is {theirs!r} in site.toml, but {mine!r} in {self.dictionary_file.name}; keep one of them"
        require(not (mine and theirs) or name_key(mine) == name_key(theirs), two)
        return theirs or mine

    def _cells(self, file: Path, dictionary: DataDictionary) -> Grid:
        names = list(self.rules.export.names.values())
        grid = read_grid(file, [name for name in (self._person(dictionary), *names) if name])
        for name in filter(None, (self._policy.person, *names)):
            lacking = f"site.toml names the column {name!r}, but the data {self.name} have none; correct the name"
            require(bool(matches([name], grid.columns)), lacking)
        return grid

    def _read(self, file: Path, cells: Grid, given: DataDictionary, *, settles: bool) -> FrozenTable:
        export, person = self.rules.export, self._person(given)
        dictionary = completed(given, file, cells, export, person, settles=settles)
        return FrozenTable.read(file, cells, dictionary, export, person)

    def _advance(
        self, old: FrozenTable | None, new: FrozenTable, *, is_same_file: bool, shows: bool = True
    ) -> list[str]:
        kept, number = self._kept, self.version + 1
        changes = old and compared(old.columns, new.columns, new.person, is_same_file=is_same_file)
        former = changes.former if changes else np.full(len(new.grid.lines), -1)
        places = kept.size + np.cumsum(former < 0) - 1
        places[former >= 0] = np.array(kept.places, np.int64)[former[former >= 0]]
        size = kept.size + int((former < 0).sum())
        edits = {name: dict(each) for name, each in kept.edits.items()}
        firsts = dict(kept.first_names)
        for name, was in changes.renamed.items() if changes else ():
            firsts[name_key(name)] = _first_name(was, kept.first_names)
        for name, rows in changes.edited.items() if changes else ():
            bitmap = _bitmap(places, rows, size)
            edits.setdefault(_first_name(name, firsts), {})[number] = bitmap.to_bytes(-(-bitmap.bit_length() // 8))
        file, person = str(new.file.relative_to(self.folder)), self._person(new.dictionary)
        self._store(
            new, _Version(number, file, self.rules.export, person, places.tolist(), size, new.dictionary, edits, firsts)
        )
        if shows:
            self._show(new.dictionary)
        told = [*self._differences(old, changes)] if old and changes else []
        return [*told, *self._findings()]

    def _store(self, frozen: FrozenTable, kept: _Version) -> None:
        if kept != self._kept:
            save(self.folder / "version.json", kept)
        self._kept, self._frozen = kept, frozen
        self._places = np.array(kept.places, np.int64)
        self._span: SpanRecord | None = None
        self._parsed: list[tuple[object, SiteTable]] = []
        self.rules = replace(self.rules, policy=replace(self._policy, person=kept.person))
        policy, ledger = asdict(self.rules.policy), self.rules.ledger
        self.options = NodeOptions(**policy, privacy_ledgers=self._ledgers, privacy_data=ledger)

    def _show(self, dictionary: DataDictionary) -> None:
        if read_dictionary(self.dictionary_file) != dictionary:
            write_dictionary(self.dictionary_file, self.name, dictionary)

    @property
    def dictionary(self) -> Mapping[str, ColumnRule]:
        """The rule in force for each column."""
        return self._frozen.rules

    def erase_earlier(self) -> list[str]:
        """Delete all other copies of the table, and the levels that only they have. Returns lines to tell."""
        copies = [each for each in self.folder.iterdir() if each.name.isdecimal() and each != self.file.parent]
        for each in copies:
            erase(each)
        dictionary = self._frozen.without_unused_levels()
        if dictionary != self._frozen.dictionary:
            frozen = self._read(self.file, self._cells(self.file, dictionary), dictionary, settles=False)
            self._store(frozen, msgspec.structs.replace(self._kept, dictionary=dictionary))
        self._show(dictionary)
        return [
            f"erased {counted(len(copies), 'earlier version')}, and the errors and logs of ended jobs; results and "
            "models stay as they were given, and your backups still have the rows"
        ]

    # -- for the site's user ---------------------------------------------------------------------------------------

    def _differences(self, old: FrozenTable, changes: RowChanges) -> Iterator[str]:
        columns = f" in {listed(list(changes.edited))}" if changes.edited else ""
        yield (
            f"since version {self.version - 1}: {counted(changes.added, 'row')} added, {changes.removed:,} removed, "
            f"and {changes.corrected:,} changed{columns}"
        )
        rules = self._frozen.rules
        if changed := [name for name, rule in rules.items() if old.rules.get(name, rule) != rule]:
            yield f"the reading of {listed(changed)} has changed"
        if new := [name for name in rules if name not in matches(old.rules, rules).values()]:
            yield f"the new columns are {listed(new)}"
        policy = self.rules.policy
        if not changes.persons:
            return
        if policy.epsilon_rules:
            yield "all answers have noise, so those before and after show no more than their epsilon allows"
        elif not self.rows.is_empty:
            few = f"the versions differ in only {counted(changes.persons, 'person')}"
            cause = few if changes.persons < policy.rows else "a question may cover only a few of the changed rows"
            yield (
                f"note: {cause}, so an answer before and one after could show their values; the first such job will "
                "go into the log of its study, or else wait for your approval, which covers later jobs on the same rows"
            )

    def _findings(self) -> list[str]:
        frozen, file = self._frozen, self.dictionary_file.name
        kinds = Counter(rule.type for rule in frozen.rules.values())
        types = ", ".join(f"{kind}: {count}" for kind, count in kinds.items())
        notes = [f"{doubt_sentence(*each, has_dictionary=True)}, and publish" for each in frozen.doubts]
        dropped = matches(self.rules.export.drop, frozen.rules).values()
        for name in frozen.rules:
            if name not in dropped and self.rules.policy.allows_column(name):
                notes += frozen.findings(name)
        if absent := [name for name in frozen.dictionary.columns if not matches([name], frozen.grid.columns)]:
            notes.append(f"{file} has {listed(absent)}, which the table lacks; correct the name, or remove the line")
        check = f"check in {file} how its {counted(len(frozen.rules), 'column')} are read ({types})"
        return [check, *(f"note: {note}" for note in notes)]

    # -- for jobs --------------------------------------------------------------------------------------------------

    def table(self, config: Config[Any]) -> SiteTable:
        """All rows of the columns that a localised course reads."""
        config = with_cell_uses(config)
        # `publish` refuses such a file, but a dictionary that is corrected later can reveal the total.
        is_sound = not self._frozen.has_total or config.data.cell_uses is not None
        require(is_sound, f"the last line of {self.file.name} looks like a total; remove it, and publish")
        key = reading_spec(config.data), columns_read(config)
        parsed = self._parsed  # another thread may replace it
        table = next((each for known, each in parsed if known == key), None)
        if table is None:
            table = whole_table(config.data, self.grid, key[1])
        self._parsed = [*(each for each in parsed if each[1] is not table), (key, table)][-_READINGS:]
        return table

    def differing_setting(self, course: Config[Any], localised: Config[Any]) -> str:
        """The name of a setting of a submitter's course that disagrees with the dictionary; empty if all agree."""
        job = replace(SiteSpec.of(course.data), own=SiteSpec.of(localised.data).own)
        return differing_setting(job, self._own_columns(localised))

    def withheld(self, config: Config[Any]) -> str:
        """The part of the table that a localised course cannot have yet, in the study's names; empty if none."""
        spec, doubts = SiteSpec.of(config.data), self._frozen.doubts
        if any(word == TOTAL or (word == REPEATS and must_be_settled(name, spec)) for name, word in doubts):
            return "its table"
        doubted = {name for name, word in doubts if word != REPEATS} & self._own_columns(config)
        columns = [name for name in self.offer().columns if matches(spec.own.sources(name), doubted)] if doubted else []
        return f"the column {listed(columns)}" if columns else ""

    def _own_columns(self, config: Config[Any]) -> set[str]:
        """The columns of the file that a localised course reads."""
        spec = SiteSpec.of(config.data)

        def behind(names: Iterable[str]) -> set[str]:
            found = (matches(spec.own.sources(name), self.grid.columns) for name in names if name)
            return {mine for each in found for mine in each.values()}

        always = behind((*spec.inputs, *spec.calendar, spec.person, spec.timeline))
        if (names := columns_read(config)) is not None:
            return always | behind(spec.underived(names))
        barred = matches(spec.own.drop, self.grid.columns).values()
        return always | (self.grid.columns.keys() - behind(spec.drop) - {*barred})

    def columns_beyond(self, config: Config[Any], allowed: Iterable[str]) -> list[str]:
        """The columns of the file that a localised course reads, besides the site's person and those behind these."""
        own = SiteSpec.of(config.data).own
        sources = [source for name in allowed for source in own.sources(name)]
        within = matches([*sources, self.rules.policy.person], self.grid.columns).values()
        return sorted(self._own_columns(config) - {*within})

    def sets_of(self, config: Config[Any]) -> RowSets:
        """The sets of rows of a localised course, comparable with those of earlier versions."""
        table, kept = self.table(config), self._kept
        unnamed = f"data.person: some rows have no value in {config.data.person!r}; publish the table without them"
        require(len(table) == len(kept.places), unnamed)
        found, places = row_sets(with_cell_uses(config), table, self.rules.policy.rows), self._places
        sets = {}
        for rows, name in found.sets.items():
            chosen = np.unpackbits(np.frombuffer(rows.to_bytes(-(-len(table) // 8)), np.uint8), count=len(table))
            sets[_bitmap(places, chosen > 0, kept.size)] = name
        persons = np.full(-(-kept.size // 8) * 8, -1)
        persons[len(persons) - 1 - places] = found.persons
        columns = frozenset(_first_name(name, kept.first_names) for name in self._own_columns(config))
        edits = {
            key: {number: int.from_bytes(rows) for number, rows in kept.edits[key].items()}
            for key in sorted(columns & kept.edits.keys())
        }
        return RowSets(sets, persons, self.version, columns, edits)

    def bitmap(self, rows: Counts) -> int:
        """Some rows of the table, by their numbers, as a set of `sets_of`."""
        return _bitmap(self._places, rows, self._kept.size)

    def owners(self, sets: RowSets) -> Counts:
        """The number of each row's person, in the order of the table."""
        return sets.persons[len(sets.persons) - 1 - self._places]

    @property
    def span(self) -> SpanRecord:
        """The columns of recent answers. They have the values of rows, so they lie with the copy, and go with it."""
        if self._span is None:
            self._span = SpanRecord(self.file.parent / f"answers-{self.version}", len(self._places))
        return self._span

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
        return DataOffer(self.name, self.version, tuple(columns), person, told, left, self.rules.is_noise_only)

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
        export = replace(self.rules.export, names=found.names, drop=found.drop, dictionary=self._frozen.rules)
        return replace(config, data=replace(SiteSpec.of(config.data, export), real=()))


def _bitmap(places: Counts, chosen: NDArray[np.bool_] | Counts, size: int) -> int:
    """A number that has the bit of each chosen row's place."""
    bits = np.zeros(size, bool)
    bits[places[chosen]] = True
    return int.from_bytes(np.packbits(bits, bitorder="little").tobytes(), "little")


def _first_name(column: str, first_names: Mapping[str, str]) -> str:
    return first_names.get(name_key(column), name_key(column))


def _misfit(old: FrozenTable, new: FrozenTable) -> str:
    """A sentence about a column that could be read before, and mostly cannot now; empty if there is none."""
    readable = matches(old.rules.keys() - old.misfits, new.rules).values()
    return next((new.fault(name) for name in new.rules if name in new.misfits and name in readable), "")
