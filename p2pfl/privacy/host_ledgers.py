"""Finds the privacy ledgers of a host's user, over all courses: one for each body of data that the user names.

A course cannot choose which ledger is charged. Neither its seed, which selects the part of the data for a node, nor its
name, nor the working folder matters. If a user's nodes do not name their data, they all share one ledger.
Epsilons for single examples do not add up with those for a whole node, so each unit has a ledger of its own.
"""

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from p2pfl.errors import ConfigError, require
from p2pfl.formats.ledgers import former_data_ledgers, former_run_ledger
from p2pfl.privacy.ledger import Limit, PrivacyLedger
from p2pfl.sums.sum_record import SumRecord

__all__ = ["USUAL_DATA", "HostLedgers", "usual_folder"]

USUAL_DATA = "default"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


@dataclass(frozen=True, slots=True)
class HostLedgers:
    """The ledgers in `folder`. `data` names the body of data that this node trains on."""

    folder: Path
    data: str = USUAL_DATA
    limit: Limit | None = None
    example_limit: Limit | None = None
    """The limit for courses whose unit is the example. `limit` is for those whose unit is the node."""

    def __post_init__(self) -> None:
        require(
            _NAME.fullmatch(self.data) is not None,
            f"--privacy-data is {self.data!r}; use at most 64 letters, digits, dots, dashes and underscores, "
            "beginning with a letter or a digit",
        )

    def of_data(self, seat: int | None, *, create: bool = True, unit: str = "node") -> PrivacyLedger:
        """The ledger of this host's data, for a node in this seat. Raises ConfigError and JournalError.

        Without `create`, a ledger that has no file yet stays in memory.
        """
        name, limit = (
            (f"data-{self.data}", self.limit) if unit == "node" else (f"examples-{self.data}", self.example_limit)
        )
        path = self._folder / f"{name}.ledger"
        return PrivacyLedger(name, path if create or path.exists() else None, limit, seat)

    def sums(self, run: str, node: str) -> SumRecord:
        """The record of masked sums with this host's data, for a node in a run. Raises JournalError."""
        return SumRecord(self._folder / f"data-{self.data}.sums", run, node)

    def of_run(self, run: str) -> PrivacyLedger:
        """The ledger of a server that adds noise to the clients' updates. The clients also charge their own ledgers."""
        name = f"run-{run}"
        path = self._folder / f"{name}.ledger"
        ledger = PrivacyLedger(name, path, self.limit)
        if (former := former_run_ledger(path)) is not None:
            ledger.adopt(former)
        return ledger

    def adopt_older(self) -> Iterator[str]:
        """Copy the charges that the door finds. Yields a sentence for each folder with new ones.

        Raises ConfigError and JournalError.
        """
        for folder, files in former_data_ledgers(self._folder).items():
            with self.of_data(seat=0) as ledger:
                rounds = sum(ledger.adopt(path) for path in files)
            if rounds:
                yield f"{rounds} rounds that were charged in {folder} now count in the privacy ledger {ledger.path}"

    @property
    def _folder(self) -> Path:
        try:
            return self.folder.expanduser()
        except RuntimeError as error:
            raise ConfigError(
                f"there is no home folder for {self.folder}; set --privacy-ledgers to a folder"
            ) from error


def usual_folder() -> Path:
    """The default folder for ledgers, below XDG_DATA_HOME or ~/.local/share.

    It does not depend on the working folder.
    """
    shared = Path(os.environ.get("XDG_DATA_HOME", ""))
    return (shared if shared.is_absolute() else Path("~/.local/share")) / "p2pfl" / "privacy"
