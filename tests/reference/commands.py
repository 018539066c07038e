"""The tables of docs/commands.md, from the option dataclasses and the argparse parsers of the commands."""

from __future__ import annotations

import argparse
import io
import typing
from collections.abc import Iterator
from contextlib import redirect_stdout, suppress
from dataclasses import MISSING, Field, fields, is_dataclass
from typing import Any
from unittest import mock

import tyro

from p2pfl.app.audit.command import AuditOptions
from p2pfl.app.commands import flower, host
from p2pfl.app.commands.client import ClientOptions
from p2pfl.app.commands.main import COMMANDS, main
from p2pfl.app.commands.simulate import SimulateOptions
from p2pfl.app.commands.tune_options import TuneOptions
from p2pfl.app.course.compute_options import ComputeOptions
from p2pfl.app.host.doctor.doctor import DoctorOptions
from p2pfl.app.host.options import Joining
from p2pfl.app.host.service.link_options import IdentityOptions
from p2pfl.app.host.service.process import ProcessOptions
from p2pfl.app.terminal.help import HelpPage
from p2pfl.privacy.policy import Policy
from tests.reference.fields import Option, cell, documents, kind_of, titled

DATACLASSES: dict[str, type] = {
    "simulate": SimulateOptions,
    "tune": TuneOptions,
    "audit": AuditOptions,
    "node": Joining,
    "client": ClientOptions,
    "doctor": DoctorOptions,
}
"""The commands that parse into a dataclass. All others have an argparse parser."""
OF_NODE = {"host": host._HOST_HELP, "join": host._JOIN_HELP}
"""The commands that are `node` with other defaults."""
OF_FLOWER = {
    "flower simulate": flower.FlowerSimulateOptions,
    "flower host": flower.FlowerHostOptions,
    "flower join": flower.FlowerJoinOptions,
}
SHARED: dict[str, tuple[type, str]] = {
    "Compute options": (ComputeOptions, "compute."),
    "Link options": (IdentityOptions, ""),
    "Process options": (ProcessOptions, ""),
}
"""Groups of options that several commands take, with their prefixes. The page lists each option once."""


def parsers() -> Iterator[tuple[str, type | HelpPage | argparse.ArgumentParser]]:
    """Each command with its dataclass, or with the parser that answers its `--help`. Only this knows of main.py."""
    for name in COMMANDS:
        if name in DATACLASSES:
            yield name, DATACLASSES[name]
            continue
        if name == "flower":
            yield from OF_FLOWER.items()
            continue
        if name in OF_NODE:
            yield name, OF_NODE[name]
            continue
        helping = mock.patch.object(argparse.ArgumentParser, "print_help", autospec=True)
        with helping as print_help, redirect_stdout(io.StringIO()), suppress(SystemExit):
            main([name, "--help"])
        assert print_help.called, f"p2pfl {name} has no argparse parser; add its options to DATACLASSES"
        yield name, print_help.call_args.args[0]


def commands() -> str:
    """A section for each command, and one for each group of shared options."""
    sections = []
    for name, parser in parsers():
        if isinstance(parser, HelpPage):
            parts = [f"`{parser.usage}`", cell(parser.about), "It takes all options of [`p2pfl node`](#p2pfl-node)."]
        else:
            parts = _of_parser(parser) if isinstance(parser, argparse.ArgumentParser) else _of_dataclass(parser)
        sections += [f"## p2pfl {name}", *parts]
    listed: set[Option] = set()
    for title, group in SHARED.items():
        rows = [each for each in _options(*group) if each not in listed]
        listed.update(rows)
        sections += [f"## {title}", titled(rows)]
    return "\n\n".join(filter(None, sections))


def _of_parser(parser: argparse.ArgumentParser) -> Iterator[str]:
    yield cell(parser.description or "")
    if rows := list(_arguments(parser)):
        yield "\n".join(["| argument | meaning |", "|---|---|", *rows])
    yield cell(parser.epilog or "")


def _arguments(parser: argparse.ArgumentParser, before: str = "") -> Iterator[str]:
    """A row for each argument. Those of a subcommand begin with its name."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for each in action._choices_actions:
                yield f"| `{each.dest}` | {cell(each.help or '')} |"
                yield from _arguments(action.choices[each.dest], f"{each.dest} ")
        elif action.dest != "help" and action.help != argparse.SUPPRESS:
            value = "|".join(map(str, action.choices)) if action.choices else str(action.metavar or action.dest.upper())
            value = "" if action.nargs == 0 else f"{value} ..." if action.nargs in ("*", "+") else value
            meaning = (action.help or "") % vars(action)
            yield f"| `{before}{cell(' '.join([*action.option_strings[-1:], value]))}` | {cell(meaning)} |"


def _of_dataclass(settings: type) -> Iterator[str]:
    yield cell(settings.__doc__ or "")
    rows = list(_options(settings))
    groups = {f"the [{title.lower()}](#{title.lower().replace(' ', '-')})": each for title, each in SHARED.items()}
    groups["the [rules of a policy](policy.md#rules)"] = (Policy, "")
    taken = {link: found for link, group in groups.items() if (found := set(_options(*group))) <= set(rows)}
    yield titled(each for each in rows if not any(each in found for found in taken.values()))
    links = [*taken, *(["every [setting of the course](course-files.md)"] if "config" in settings.__slots__ else [])]
    yield f"It also takes: {'; '.join(links)}." if links else ""


def _options(settings: type, prefix: str = "") -> Iterator[Option]:
    """The options that tyro makes of a dataclass, except for those of the course."""
    hints, texts = typing.get_type_hints(settings), documents(settings)
    marked = typing.get_type_hints(settings, include_extras=True)
    for each in fields(settings):
        marks, name = getattr(marked[each.name], "__metadata__", ()), each.name.replace("_", "-")
        if each.name == "config" or any(mark is tyro.conf.Suppress for mark in marks):
            continue
        if is_dataclass(hints[each.name]):
            flat = any(getattr(mark, "name", None) == "" for mark in marks)
            yield from _options(hints[each.name], prefix if flat else f"{prefix}{name}.")
        elif hints[each.name] is bool:
            names = f"--{prefix}{name}`, `--{prefix}no-{name}" if each.default else f"--{prefix}{name}"
            yield Option(names, "switch", "on" if each.default else "off", cell(texts.get(each.name, "")))
        else:
            yield Option(f"--{prefix}{name}", kind_of(hints[each.name]), _default(each), cell(texts.get(each.name, "")))


def _default(field: Field[Any]) -> str:
    """The default as one types it. Empty if there is none, or if it depends on the host."""
    if field.default in (MISSING, None, "", ()):
        return ""
    return f"`{' '.join(map(str, field.default)) if isinstance(field.default, tuple) else field.default}`"
