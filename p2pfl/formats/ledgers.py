"""Finds the privacy ledgers of format 1. Their lines are chained by hashes, so today's ledgers copy their charges.

That format has a ledger for each part of the data, usually in the working folder. It does not record the body of data,
so its charges count for every body of data that is charged from that folder.
"""

import re
from pathlib import Path

__all__ = ["former_data_ledgers", "former_run_ledger"]

_FOLDER = Path(".p2pfl/privacy")
_OF_DATA = re.compile(r"[0-9a-f]{32}\.ledger")  # the name is a fingerprint of the examples


def former_data_ledgers(folder: Path) -> dict[Path, list[Path]]:
    """The ledgers of data below the working folder and in today's `folder`, by the folders that have any."""
    found = {}
    for place in (_FOLDER.resolve(), folder.resolve()):
        files = sorted(path for path in place.glob("*.ledger") if _OF_DATA.fullmatch(path.name))
        if files:
            found[place] = files
    return found


def former_run_ledger(path: Path) -> Path | None:
    """The other file with charges of the run whose ledger is at this path, which must exist; None if there is none."""
    former = _FOLDER / path.name
    return former if former.exists() and not former.samefile(path) else None
