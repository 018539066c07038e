"""The rounds of a run as tables for queries, in one SQLite database. It uses write-ahead mode, and syncs every round.

rounds(round, term, aggregate_hash, certificate, committed_at)
contributions(round, seat, peer, update_hash, weight)
metrics(round, name, value)
earlier(seat, peer, rounds, first_round, last_round, weight)    endless courses: totals of deleted contributions
"""

import sqlite3
import time
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

import msgspec

from p2pfl.errors import JournalError
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.owned import create_owned

__all__ = ["LEDGER", "Ledger", "tables"]

LEDGER = "journal.sqlite"
_TABLES = """
create table if not exists rounds (
    round integer primary key, term integer, aggregate_hash text, certificate text, committed_at real not null
) strict;
create table if not exists contributions (
    round integer not null references rounds (round) on delete cascade,
    seat integer not null, peer text not null, update_hash text not null, weight real not null,
    primary key (round, seat)
) strict, without rowid;
create table if not exists metrics (
    round integer not null references rounds (round) on delete cascade,
    name text not null, value real not null,
    primary key (round, name)
) strict, without rowid;
"""
_EARLIER = """
create table if not exists earlier (
    seat integer not null, peer text not null, rounds integer not null, first_round integer not null,
    last_round integer not null, weight real not null, primary key (seat, peer)
)
"""
_ADD_EARLIER = """
insert into earlier select seat, peer, count(*), min(round), max(round), sum(weight) from contributions
where round <= ? group by seat, peer
on conflict (seat, peer) do update
set rounds = rounds + excluded.rounds, last_round = excluded.last_round, weight = weight + excluded.weight
"""
_RECENT_ROUNDS = 1000

_PASSING = (
    sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_NOMEM,
)  # fmt: skip
"""SQLite errors that are caused by the disk or the host, and not by a damaged database."""


def tables(version: tuple[int, ...]) -> str:
    """The SQL for the tables, for a version of SQLite. Versions before 3.37 do not check the types of values."""
    return _TABLES if version >= (3, 37) else _TABLES.replace(") strict, ", ") ").replace(") strict;", ");")


class Ledger:
    """The database in a folder. A damaged one is renamed and replaced by a new one, and `damage` says so."""

    def __init__(self, folder: Path, *, endless: bool = False) -> None:
        """Open or create the database. `endless`: keep only the last 1,000 rounds, and totals. Raises JournalError."""
        self._endless = endless
        self.path = folder / LEDGER
        self.damage = ""
        try:
            self._prepare()
        except OSError as error:
            raise JournalError(f"{self.path} cannot be opened: {error.strerror}") from error
        except sqlite3.DatabaseError as error:
            if getattr(error, "sqlite_errorcode", 0) & 0xFF in _PASSING:
                raise JournalError(
                    f"{self.path} cannot be opened: {error}; check that the disk has free space"
                ) from error
            aside = self.path.with_suffix(".damaged")
            self.damage = (
                f"{self.path} was damaged ({error}); it is now {aside.name}, and its rounds are not in the new database"
            )
            try:
                self._put_aside(aside)
                self._prepare()
            except (OSError, sqlite3.Error) as still:
                raise JournalError(f"{self.path} cannot be written: {still}") from still

    def record(
        self, round: int, certificate: Certificate | None, metrics: Mapping[str, float], replaces: bool = True
    ) -> None:
        """Add a round.

        It replaces this round and later ones if they were recorded before a crash. Without `replaces`, a recorded round
        stays as it is. Raises JournalError.
        """
        term, aggregate, text = None, None, None
        if certificate is not None:
            term, aggregate = certificate.term, certificate.aggregate_hash
            text = msgspec.json.encode(certificate).decode()
        try:
            with closing(self._connect()) as database, database:
                if not replaces and database.execute("select 1 from rounds where round = ?", (round,)).fetchone():
                    return
                database.execute("delete from rounds where round >= ?", (round,))
                database.execute(
                    "insert into rounds values (?, ?, ?, ?, ?)", (round, term, aggregate, text, time.time())
                )
                database.executemany(
                    "insert into contributions values (?, ?, ?, ?, ?)",
                    [
                        (round, each.seat, each.peer, each.update_hash, each.weight)
                        for each in (certificate.contributions if certificate else ())
                    ],
                )
                database.executemany(
                    "insert into metrics values (?, ?, ?)", [(round, name, value) for name, value in metrics.items()]
                )
                if self._endless:
                    database.execute(_ADD_EARLIER, (round - _RECENT_ROUNDS,))
                    database.execute("delete from rounds where round <= ?", (round - _RECENT_ROUNDS,))
        except sqlite3.Error as error:
            raise JournalError(f"{self.path} cannot be written: {error}") from error

    def _connect(self) -> sqlite3.Connection:
        """Open a new connection for each use, because the calls come from different threads."""
        database = sqlite3.connect(self.path, timeout=10.0)
        try:
            database.execute("pragma fullfsync = on")  # for macOS, as in system/atomic.py; it covers checkpoints too
            database.execute("pragma journal_mode = wal")
            database.execute("pragma synchronous = full")
            database.execute("pragma foreign_keys = on")
        except sqlite3.Error:  # as with a damaged file
            database.close()
            raise
        return database

    def _prepare(self) -> None:
        create_owned(self.path)  # SQLite gives the same mode to its -wal and -shm files
        with closing(self._connect()) as database:
            (verdict,) = database.execute("pragma quick_check").fetchone()
            if verdict != "ok":
                raise sqlite3.DatabaseError(verdict)
            with database:
                database.executescript(tables(sqlite3.sqlite_version_info) + _EARLIER * self._endless)

    def _put_aside(self, aside: Path) -> None:
        for suffix in ("-wal", "-shm"):
            self.path.with_name(self.path.name + suffix).unlink(missing_ok=True)
        if self.path.exists():
            self.path.replace(aside)
