"""The tables of docs/reference/commands.md, from the options that each command declares."""

import inspect
import io
from collections.abc import Iterable, Iterator, Sequence
from contextlib import redirect_stdout, suppress
from typing import Any
from unittest import mock

from p2pfl.cli.main import COMMANDS, main
from p2pfl.course.compute_options import ComputeOptions
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.host.link_options import IdentityOptions
from p2pfl.privacy.policy import Policy
from p2pfl.terminal.help import HelpPage, placeholder, shown_default
from p2pfl.terminal.options import Option, options_of
from tests.reference import fields
from tests.reference.fields import cell, kind_of, titled

_FORMS = {
    "flower": ["flower simulate", "flower host", "flower join"],
    "simulate": ["simulate SCRIPT.py", "simulate"],
    "node": ["node SCRIPT.py", "node"],
}
NAMES = [each for name in COMMANDS for each in _FORMS.get(name, [name])]
SHARED: dict[str, tuple[type, str]] = {
    "Compute options": (ComputeOptions, "--compute."),
    "Link options": (IdentityOptions, "--"),
    "Process options": (ProcessOptions, "--"),
}
"""Groups of options that several commands take, with their prefixes. The page lists each option once."""
_WORLD = "the settings of [links, speeds and outages](course-files.md#network-devices-and-availability)"
_OF_COURSE = {
    **dict.fromkeys(("network", "devices", "availability"), _WORLD),
    "config": "every [setting of the course](course-files.md)",
    "spec": "every setting of `[data]`",
}


def declared(command: str) -> tuple[HelpPage, type, Sequence[Option]]:
    """The inputs of the help of a command: the page, the dataclass and the options."""
    helping = mock.patch.object(HelpPage, "text", autospec=True, return_value="")
    with helping as text, redirect_stdout(io.StringIO()), suppress(SystemExit):
        main([*command.split(), "--help"])
    page, kind, options, *_ = text.call_args.args
    return page, kind, options


def commands() -> str:
    """A section for each command, and one for each group of shared options."""
    sections = []
    for name in NAMES:
        page, kind, options = declared(name)
        if page.about:
            parts = [f"`{page.usage}`", cell(page.about), "It takes all options of [`p2pfl node`](#p2pfl-node)."]
        else:
            parts = [cell(inspect.getdoc(kind) or ""), *_tables(options)]
        sections += [f"## p2pfl {name}", *parts]
    listed: set[fields.Option] = set()
    for title, (kind, prefix) in SHARED.items():
        rows = [each for each in _rows(options_of(kind, prefix=prefix)) if each not in listed]
        listed.update(rows)
        sections += [f"## {title}", titled(rows)]
    return "\n\n".join(filter(None, sections))


def _tables(options: Sequence[Option]) -> Iterator[str]:
    rows = _rows(each for each in options if each.path[0] not in _OF_COURSE and "unrecognized" not in each.marks)
    groups = {f"the [{title.lower()}](#{title.lower().replace(' ', '-')})": each for title, each in SHARED.items()}
    groups["the [rules of a policy](../how-to/policy.md#rules)"] = (Policy, "--")
    of_groups = {link: set(_rows(options_of(kind, prefix=prefix))) for link, (kind, prefix) in groups.items()}
    names = {each.name for each in rows}
    taken = {link: found for link, group in of_groups.items() if (found := {each.name for each in group}) <= names}
    yield titled(each for each in rows if not any(each.name in found for found in taken.values()))
    links = [*taken, *(link for field, link in _OF_COURSE.items() if any(each.path[0] == field for each in options))]
    yield f"It also takes: {'; '.join(dict.fromkeys(links))}." if links else ""


def _rows(options: Iterable[Option]) -> list[fields.Option]:
    return [fields.Option(*_cells(each), cell(each.meaning)) for each in options]


def _cells(option: Option) -> tuple[str, str, str]:
    """The name, the type and the default. A default that depends on the host is left out."""
    if option.hint is bool:
        names = f"{option.name}`, `{option.negative}" if option.default else option.name
        return names, "switch", "on" if option.default else "off"
    declaration: Any = option.table
    is_fixed = not callable(declaration.__dataclass_fields__[option.field].default_factory)
    default = shown_default(option) if is_fixed else ""
    kind = cell(placeholder(option.hint)) if "Literal" in str(option.hint) else kind_of(option.hint)
    return option.name, kind, f"`{default}`" if default else ""
