"""The consents that an operator gives with `p2pfl leave-out`. They are files, so a running node needs no restart.

left-out/ID        in the folder of a run: the consent in place of the site with this id
left-out/self      the site's own
left-out/by.txt    the names of the sites that have consented in this site's place, one a line
late.json          the names of the sites that the run has last waited for, by id, so that the command knows them
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfl.journal.owned import make_owned_folder
from p2pfl.system.atomic import whole_file

__all__ = [
    "LATE_FILE", "OWN", "order_times", "read_late", "read_left_out", "read_left_out_by", "store_late", "store_left_out",
    "store_left_out_by",
]  # fmt: skip

OWN = "self"
LATE_FILE = "late.json"
_FOLDER = "left-out"
_BY = "by.txt"  # with its dot, it cannot be taken for an id


def store_left_out(folder: Path, site: str) -> None:
    """Consent for the site with this id, or for `OWN`, in the folder of a run. Raises OSError and ValueError."""
    if not site.isalnum():  # the id may be a peer's word, and must not choose a path
        raise ValueError(f"{site!r} is no id")
    make_owned_folder(folder / _FOLDER)
    with whole_file(folder / _FOLDER / site, shared=True):
        pass


def read_left_out(folder: Path) -> frozenset[str]:
    """The ids for which the folder of a run has consent, and perhaps `OWN`. One that cannot be read has none."""
    return frozenset(order_times(folder))


def order_times(folder: Path) -> dict[str, int]:
    """The ids of `read_left_out`, each with the time of its file, which changes if the command is repeated."""
    try:
        return {path.name: path.stat().st_mtime_ns for path in (folder / _FOLDER).iterdir() if path.name.isalnum()}
    except OSError:
        return {}


def store_left_out_by(folder: Path, names: Iterable[str]) -> None:
    """Record who has left this site out, for its status and its reports. Raises OSError."""
    make_owned_folder(folder / _FOLDER)
    with whole_file(folder / _FOLDER / _BY, shared=True) as part:
        part.write_text("\n".join(names), encoding="utf-8")


def read_left_out_by(folder: Path) -> tuple[str, ...]:
    """The names that `store_left_out_by` has recorded in the folder of a run, if any."""
    try:
        return tuple((folder / _FOLDER / _BY).read_text(encoding="utf-8", errors="replace").splitlines())
    except OSError:
        return ()


def store_late(folder: Path, names: Mapping[str, str]) -> None:
    """Store the names of the late sites. A full disk must not stop a run for that."""
    with suppress(OSError), whole_file(folder / LATE_FILE, durable=False) as file:
        file.write_bytes(msgspec.json.encode(names))


def read_late(folder: Path) -> dict[str, str]:
    """The names that `store_late` has stored last; none if their file is missing or damaged."""
    try:
        return msgspec.json.decode((folder / LATE_FILE).read_bytes(), type=dict[str, str])
    except OSError, msgspec.DecodeError:
        return {}
