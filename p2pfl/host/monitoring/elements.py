"""The tables and pictures of a result, in the form in which a status carries them to the page."""

from typing import Literal

from msgspec import Struct

__all__ = ["Attribute", "DrawnElement", "DrawnResult", "Tag", "TextTable"]

Tag = Literal["figure", "h2", "p", "div", "span", "svg", "g", "line", "circle", "rect", "path", "text"]
Attribute = Literal[
    "class", "role", "aria-label", "aria-hidden", "x", "y", "x1", "x2", "y1", "y2", "cx", "cy", "r", "d", "dy", "width",
    "height", "viewBox", "preserveAspectRatio",
]  # fmt: skip


class TextTable(Struct, frozen=True):
    """A table whose first column names its rows."""

    title: str
    columns: list[str]
    rows: list[list[str]]


class DrawnElement(Struct, frozen=True):
    """An element of HTML or SVG. No tag or attribute can load or run anything, and a string is always text."""

    tag: Tag
    attributes: dict[Attribute, str]
    children: list[DrawnElement | str]


class DrawnResult(Struct, frozen=True):
    """A `ShownResult` whose pictures are drawn."""

    sentence: str
    legend: str
    notes: list[str]
    tables: list[TextTable]
    figures: list[DrawnElement]
