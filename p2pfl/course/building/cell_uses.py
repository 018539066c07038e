"""Says how a course with noise reads each column. That follows from its settings, and from no table."""

from dataclasses import replace
from typing import Any

from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config
from p2pfl.course.kinds import kind_of_algorithm
from p2pfl.data.column_uses import ColumnUse
from p2pfl.data.schema import DataSchema, is_withheld
from p2pfl.data.specs import SiteSpec, calendar_columns
from p2pfl.text import name_key

__all__ = ["listed_uses", "with_cell_uses"]


def with_cell_uses(config: Config[Any]) -> Config[Any]:
    """The course with settings that read each cell on its own, if it has an epsilon for rows, persons or cells."""
    is_noisy = config.privacy.per_example and not config.privacy.plain
    if not (is_noisy or config.shape.settings.column_epsilon):
        return config
    spec = config.data
    if not isinstance(spec, SiteSpec):  # the only table must have all that the course drops
        spec = replace(SiteSpec.of(spec), first=config.partition.scheme != "own")
    return replace(config, data=replace(spec, uses=listed_uses(config)))


def listed_uses(config: Config[Any], kind: DataSchema | None = None) -> dict[str, ColumnUse]:
    """The use of each column that the settings list, by `name_key`. `kind`: the data as a site has described them."""
    spec = config.data
    uses = dict.fromkeys((*spec.ranges, *spec.calendar), ColumnUse("quantity"))
    if spec.timeline:
        is_date = "-" in spec.test_from[1:]
        uses[spec.timeline] = ColumnUse("date" if is_date else "number" if spec.test_from else "quantity")
    if kind_of_algorithm(ALGORITHMS[config.course.name]).has_label_setting and spec.label_columns:
        if spec.task == "regression":
            uses |= dict.fromkeys(spec.label_columns, ColumnUse("quantity"))
        elif spec.has_classes and not spec.targets:
            classes = () if kind is None or any(map(is_withheld, kind.classes)) else kind.classes
            uses[spec.label] = ColumnUse("text", listed=classes)
    lists = calendar_columns(spec) | spec.categories | ({spec.label: spec.labels} if spec.labels else {})
    uses |= {name: ColumnUse("text", listed=values) for name, values in lists.items()}
    return {name_key(name): replace(use, texts=use.listed) for name, use in uses.items()}
