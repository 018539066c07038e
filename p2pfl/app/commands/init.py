"""The command `p2pfl init`, which writes a course file that fits the user's data."""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from pathlib import Path
from typing import Any

from p2pfl.app.course.build import data_notes, prepare
from p2pfl.app.course.config import Config, course_text, from_mapping
from p2pfl.app.course.own_data import names_function
from p2pfl.app.site.policy_file import POLICY, TEMPLATE
from p2pfl.data.tables.cells import read_names
from p2pfl.errors import ConfigError, require

__all__ = ["init_command"]

_LABELS = ("label", "labels", "target", "class", "outcome", "diagnosis", "result", "y")
"""Usual names of the column to predict."""


def init_command(arguments: list[str]) -> int:
    """Write a course file that fits your data, and print the next commands."""
    parser = argparse.ArgumentParser("p2pfl init", description=init_command.__doc__)
    parser.add_argument(
        "folder", type=Path, nargs="?", default=Path(), help="where to write course.toml; by default here"
    )
    parser.add_argument("--data", type=Path, help="your table, folder of images, or function; by default digits")
    parser.add_argument(
        "--label", default="", help="the column to predict; by default one with a usual name, or the last"
    )
    words = "see docs/algorithms.md, or ./mine.py:NAME; by default fedavg"
    parser.add_argument("--algorithm", default="fedavg", help=words)
    parser.add_argument("--nodes", type=int, default=3, help="how many nodes, with the server; by default 3")
    parser.add_argument("--policy", action="store_true", help="write policy.toml, the rules of a site, and no course")
    options = parser.parse_args(arguments)
    if options.policy:
        usual = parser.parse_args(["--policy", "--", str(options.folder)])
        require(options == usual, "--policy writes no course; give the other options to a second p2pfl init")
        return _write_policy(options.folder)
    file: Path = options.folder / "course.toml"
    require(not file.exists(), f"{file} exists already; edit it, or name another folder")
    here = options.folder.resolve() == Path.cwd() or not options.algorithm.startswith(("./", "../"))
    require(here, f"--algorithm is {options.algorithm}, a file beside the course; run p2pfl init in its folder")
    data = options.data
    tables: dict[str, Any] = {"course": {"name": options.algorithm}, "topology": {"n": options.nodes}}
    if data is None:
        require(not options.label, "--label is for a table of yours; name it with --data")
        tables["partition"] = {"scheme": "dirichlet"}
    else:
        there = data.exists() or names_function(str(data))
        require(there, f"--data is {data}, which does not exist; give the path of your table or folder")
        tables["partition"] = {"scheme": "own"}
        tables["data"] = {"source": str(data)}
        if options.label or (data.is_file() and data.suffix != ".npz"):
            tables["data"]["label"] = options.label or _label(data)
    config, notes = _fitting(tables)
    options.folder.mkdir(parents=True, exist_ok=True)
    source = "" if data is None else _seen_from(options.folder, str(data))
    if source:
        config = from_mapping({**tables, "data": {**tables["data"], "source": source}})
    file.write_text(
        f"# p2pfl simulate course.toml --help lists every setting.\n{course_text(config)}", encoding="utf-8"
    )
    sys.stdout.write("".join(f"note: {note}\n" for note in notes))
    sys.stdout.write(f"{file} is written. Next:\n\n{_commands(options.folder, source, options.algorithm)}")
    return 0


def _write_policy(folder: Path) -> int:
    file = folder / POLICY
    require(not file.exists(), f"{file} exists already; edit it, or name another folder")
    folder.mkdir(parents=True, exist_ok=True)
    file.write_text(TEMPLATE, encoding="utf-8")
    check = "p2pfl join INVITATION --data FILE --dry-run"
    sys.stdout.write(f"{file} is written. It requires a secure sum. Edit it, then check a course:\n\n    {check}\n")
    return 0


def _seen_from(folder: Path, source: str) -> str:
    """The path of a file, or of a function in a file, for a user in `folder`. A module has the same name everywhere."""
    return source if names_function(source) and ".py:" not in source else os.path.relpath(source, folder)


def _label(table: Path) -> str:
    """The column to predict: one with a usual name, or the last."""
    names = read_names(table)
    return next((name for name in names if name.strip().lower() in _LABELS), names[-1])


def _fitting(tables: dict[str, Any]) -> tuple[Config[Any], list[str]]:
    """A course that can be run, and notes about its data. If the labels are numbers, the task is a regression."""
    try:
        config = from_mapping(tables)
        return config, data_notes(prepare(config))
    except ConfigError as error:
        if "regression" not in str(error) or "data" not in tables:
            raise
    tables["data"]["task"] = "regression"
    config = from_mapping(tables)
    return config, ["the labels are numbers, so the model predicts a number", *data_notes(prepare(config))]


def _commands(folder: Path, source: str, algorithm: str) -> str:
    """The next commands, with what each of them does."""
    lines = [] if folder == Path() else [(f"cd {shlex.quote(str(folder))}", "")]
    own = f" --data {shlex.quote(Path(source).name)}" if source else ""
    own += f" --code {shlex.quote(algorithm)}" if ":" in algorithm else ""
    lines += [
        ("p2pfl simulate course.toml", "try it alone, in one process"),
        ("p2pfl host course.toml", "lead the course, and show the invitation for the others"),
        (f"p2pfl join INVITATION{own}", "on each of the other hosts"),
    ]
    width = max(len(command) for command, _ in lines)
    return "".join(f"    {command:<{width}}  {f'# {what}' if what else ''}".rstrip() + "\n" for command, what in lines)
