"""Prepares the course of a stored run again, with its data."""

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

from blake3 import blake3

from p2pfl.course.build import Setup, prepare
from p2pfl.course.building.seats import source_of_seat
from p2pfl.course.config import Config, config_of, seat_tables
from p2pfl.course.model_inputs import WHOLE, read_inputs, stored_ids
from p2pfl.course.runs.agreement import Agreement
from p2pfl.course.runs.run_folder import read_mark
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import SiteSpec, is_of_hub
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal

__all__ = ["first_file_hashes", "prepared_again", "simulated_again"]

log = logging.getLogger("p2pfl.app")


def prepared_again(folder: Path, config: Config[Any]) -> Setup:
    """Read the data of a run again, and prepare its course as it was run, on this host or in a simulation."""
    mark, stored = read_mark(folder), read_inputs(folder).get(WHOLE)
    kind = DataSchema() if stored is None else stored.kind
    was_raw = bool(kind.shape) and kind.scaling is None and kind.label_scale is None
    if was_raw and config.data.standardise == "auto" and not seat_tables(config).varied:
        config = replace(config, data=replace(config.data, standardise=False))  # the first weights may have decided so
    if mark is None:
        return simulated_again(folder, config)
    spec = SiteSpec.of(config.data, None if stored is None else stored.own)
    own = replace(config, data=replace(spec, run_folder=str(folder)))
    agreement = Agreement.of(Journal(Folder(folder), mark.run))
    agreed = None if agreement is None or not agreement.kind.shape else ExpectedSchema(agreement.kind, "the hub")
    return replace(prepare(own, mark.seat, agreed), config=config)


def simulated_again(folder: Path, config: Config[Any]) -> Setup:
    """Prepare the course of a stored simulation. Whatever it knows by ids, such as users, keeps its row."""
    has_row_ids = "row" in stored_ids(folder, "0")
    if not has_row_ids:
        _warn_of_changed_files(folder, config)
    has_ids = has_row_ids or not stored_ids(folder).keys().isdisjoint(("node", "user"))
    kinds = [each.kind for each in read_inputs(folder).values()]
    is_unnamed = is_of_hub(config.data.source) and any(kind.shape and not kind.features for kind in kinds)
    if not (has_ids or is_unnamed) or seat_tables(config).with_data:
        return prepare(config)
    spec = replace(SiteSpec.of(config.data), run_folder=str(folder) if has_ids else None, unnamed_features=is_unnamed)
    return replace(prepare(replace(config, data=spec)), config=config)


def first_file_hashes(folder: Path, config: Config[Any]) -> dict[str, str]:
    """The hashes of the data files with which a simulation began: the stored ones, or else the present ones."""
    stored = next(iter(read_inputs(folder).values()), None)
    return _file_hashes(config) if stored is None else dict(stored.file_hashes)


def _file_hashes(config: Config[Any]) -> dict[str, str]:
    """Folders are left out, because reading all their files may take long."""
    if not config.privacy.plain:  # a hash would confirm a guess about one row, despite the noise
        return {}
    seats = range(config.shape.seats) if config.partition.scheme in ("own", "columns") or config.nodes else (0,)
    names = {*config.data.files, *(source_of_seat(config_of(config, seat).data, seat) for seat in seats)}
    paths = {name: Path(name).expanduser() for name in sorted(names)}
    return {name: blake3().update_mmap(path).hexdigest() for name, path in paths.items() if path.is_file()}


def _warn_of_changed_files(folder: Path, config: Config[Any]) -> None:
    """Unlike a host, a simulation does not store which rows it has held out."""
    first = first_file_hashes(folder, config)
    for name, found in _file_hashes(config).items():
        if first.get(name, found) != found:
            leak = "so its test rows may include rows that it has trained on; restore the file, or simulate anew"
            log.warning("%s has changed since this simulation began, %s", name, leak)
