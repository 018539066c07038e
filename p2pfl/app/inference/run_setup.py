"""Prepares the course of a stored run again, with its data."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pfl.app.course.build import Setup, prepare
from p2pfl.app.course.config import Config, seat_tables
from p2pfl.app.course.model_inputs import WHOLE, read_inputs, stored_ids
from p2pfl.app.runs.agreement import Agreement
from p2pfl.app.runs.run_folder import read_mark
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import SiteSpec
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal

__all__ = ["prepared_again", "simulated_again"]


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
    """Prepare the course of a stored simulation. The nodes of triples, and users and items, keep their rows."""
    if stored_ids(folder).keys().isdisjoint(("node", "user")) or seat_tables(config).with_data:
        return prepare(config)
    spec = replace(SiteSpec.of(config.data), run_folder=str(folder))
    return replace(prepare(replace(config, data=spec)), config=config)
