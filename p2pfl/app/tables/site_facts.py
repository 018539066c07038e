"""The facts that a site's policy needs in a course on tables."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from p2pfl.app.course.build import Setup
from p2pfl.app.course.building.derived_tables import role_columns
from p2pfl.app.course.config import Config
from p2pfl.app.host.site_data import SiteData
from p2pfl.app.policy.rules import SiteFacts
from p2pfl.compute.inline import Inline
from p2pfl.data.specs import DataSpec
from p2pfl.tables.methods.totals import named_values
from p2pfl.tables.sums.engine import TableNode

__all__ = ["columns_with_roles", "site_facts"]


def site_facts(site: SiteData, setup: Setup, seat: int, *, describes: bool) -> SiteFacts:
    """All facts of a host. None describes its data for the others, but each names its columns in the course."""
    if (table := setup.tables.get(seat)) is None:
        return SiteFacts(seat=seat, trains=False, own_course=site.own_course)
    names = site.export(setup.config, None).names
    named = _named_values(setup, seat, site.options.rows)
    values = tuple(f"{names.get(column, column)}={value}" for column, value in named)
    return replace(site.of_columns(setup.config, seat, table.columns), rows=table.units, values=values)


def _named_values(setup: Setup, seat: int, min_rows: int) -> list[tuple[str, str]]:
    """The values that a built-in method would name, if all sites had the columns of this one."""
    if not setup.config.shape.is_built_in or not setup.config.privacy.plain:
        return []
    method = next(role.method for role in setup.roles(seat, Inline()) if isinstance(role, TableNode))
    return named_values(method, setup.tables[seat], min_rows)


def columns_with_roles(config: Config[Any], spec: DataSpec) -> Sequence[str]:
    """The columns that the method reads besides its features."""
    return role_columns(config)
