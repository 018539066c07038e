"""Turns a submitter's course into a job for the sites that offer its data."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from p2pfl.app.course.build import prepare
from p2pfl.app.course.building.derived_tables import role_columns
from p2pfl.app.course.config import from_mapping, to_mapping, with_settings
from p2pfl.app.course.identity import portable
from p2pfl.app.course.references import refuse_algorithm
from p2pfl.data.names import matches
from p2pfl.data.specs import calendar_columns
from p2pfl.errors import ConfigError, require
from p2pfl.studies.federation import Federation
from p2pfl.studies.jobs import DataOffer
from p2pfl.studies.runner import JobRunner
from p2pfl.sums.protocols.exact import MIN_MASKED

__all__ = ["completed_course", "offers_of"]

_SIMULATED = ("world", "network", "devices", "availability")


def offers_of(federation: Federation, data: str, partners: Collection[str] | None) -> dict[str, DataOffer]:
    """The sites that offer these data, online or not, by seat. The submitter comes last. Raises ConfigError."""
    views = sorted(federation.views(), key=lambda view: view.is_own)
    if partners is not None:
        views = [view for view in views if view.is_own or view.id in federation.ids_of(partners)]
    offers = {view.id: offer for view in views for offer in view.offers if offer.name == data}
    names = ", ".join(sorted({offer.name for view in views for offer in view.offers}))
    fix = f"choose one of {names}" if names else "start the sites with `p2pfl serve --data NAME=FILE`"
    require(bool(offers), f"no site offers the data {data!r}; {fix}")
    require(len(offers) > 1, f"only one site offers the data {data!r}; wait until `p2pfl sites` shows more")
    return offers


def completed_course(
    given: Mapping[str, Any], offers: Mapping[str, DataOffer], runner: JobRunner, code: Collection[str]
) -> str:
    """The course as JSON, with all defaults and no path. `offers`: by the sites' names. Raises ConfigError."""
    tables = {name: table for name, table in given.items() if name not in _SIMULATED}
    filled: dict[str, dict[str, Any]] = {
        "course": {},
        "data": {"source": "./data", "files": ()},
        "partition": {"scheme": "own"},
        "topology": {"n": len(offers)},
    }
    for name, values in filled.items():
        require(isinstance(tables.setdefault(name, {}), dict), f"{name} is {tables[name]!r}; write a table, [{name}]")
        tables[name] = tables[name] | values
    refuse_algorithm("the job", tables, code)
    if not from_mapping(tables, check=False).data.person:
        person = next((each.person for each in offers.values() if each.person), "")
        tables = with_settings(tables, {"data.person": person})
    config = from_mapping(runner.complete(tables))
    if config.shape.flow == "tables" and config.course.privacy == "masked" and len(offers) < MIN_MASKED:
        raise ConfigError(
            f"course.privacy is 'masked', which needs {MIN_MASKED} sites, but only {', '.join(offers)} offer these "
            "data; wait for one more, or set it to 'plain', which a person must approve"
        )
    roles = role_columns(config) if config.shape.flow == "tables" else ()
    for site, offer in offers.items():
        for column in config.data.underived((*roles, *config.data.inputs, *config.data.use)):
            lacking = f"{site} offers no column {column!r}; `p2pfl sites` lists the columns"
            require(bool(matches([column], (*offer.columns, *calendar_columns(config.data)))), lacking)
    if config.shape.flow == "tables" and not config.privacy.plain:
        prepare(config, len(offers))  # a seat without rows: this checks the public ranges and categories
    return msgspec.json.encode(portable(to_mapping(config))).decode()
