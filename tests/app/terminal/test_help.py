"""The help is short, shows tables on request, and lists exactly the options that the parser takes."""

from __future__ import annotations

import io
import re
from contextlib import redirect_stdout, suppress
from typing import Any

import pytest
import tyro

from p2pfl.app.commands import client, simulate, tune
from p2pfl.app.commands.main import main
from p2pfl.app.commands.tune_options import TuneOptions
from p2pfl.app.course.config import from_mapping
from p2pfl.app.host.options import NODE, Hosting, Joining
from p2pfl.app.terminal.help import HelpPage, options_of


def shown(*arguments: str) -> str:
    with redirect_stdout(io.StringIO()) as text, pytest.raises(SystemExit) as end:
        main(arguments)
    assert not end.value.code
    return text.getvalue()


def listed(text: str) -> set[str]:
    return set(re.findall(r"^  (?:-[\w-]+, )?(--[\w.-]+)", text, re.MULTILINE))


@pytest.mark.parametrize(
    ("command", "page"),
    [
        (["simulate"], simulate._HELP),
        (["tune"], tune._HELP),
        (["client"], client._HELP),
        (["node", "--course", "digits"], NODE.page),
    ],
)
def test_the_first_page_has_the_common_options(command: list[str], page: HelpPage) -> None:
    text = shown(*command, "--help")
    assert listed(text) == {f"--{name}" for name in page.common.split()}
    assert "-v, --verbose" in text


@pytest.mark.parametrize("command", ["host", "join"])
def test_a_written_first_page_agrees_with_the_options(command: str) -> None:
    written, derived = shown(command, "--help"), shown(command, "--help", "nothing")
    rows = [re.findall(r"^  (-.*?)(?:  |$)", text, re.MULTILINE) for text in (written, derived)]
    assert rows[0] == rows[1]  # names, short spellings and values
    assert "-v, --verbose" in rows[0]
    assert written.partition("tables:")[2] == derived.partition("tables:")[2] != ""
    assert set(re.findall(r"\(default: \S+", written)) <= set(re.findall(r"\(default: \S+", derived))
    for topic in re.findall(r"--help\s+(\w+\.\w+)", written):
        assert listed(shown(command, "--help", topic)) == {f"--{topic}"}


def test_the_listed_tables_have_all_options() -> None:
    tables = re.findall(r"\w+", shown("host", "--help").partition("The tables:")[2].partition("exit codes")[0])
    assert {"train", "policy", "general"} < set(tables)
    found = set().union(*(listed(shown("host", "--help", table)) for table in tables))
    assert found == listed(shown("host", "--help", "all"))
    assert len(found) > 200


def test_one_table_or_one_option_on_request() -> None:
    train = listed(shown("simulate", "--help", "train"))
    assert "--train.momentum" in train
    assert all(name.startswith("--train.") for name in train)
    one = shown("simulate", "digits", "-h", "train.lr")
    assert listed(one) == {"--train.lr"}
    assert "(default: 0.2)" in one
    assert "--course.mu" in listed(shown("simulate", "digits", "--course.name", "fedprox", "--help=course"))


def test_an_unknown_table_gives_the_first_page() -> None:
    text = shown("simulate", "--help", "trian")
    assert "'trian'" in text
    assert listed(text) == listed(shown("simulate", "--help"))


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        (simulate.SimulateOptions, "dpsgd"),
        (TuneOptions, "vertical-logistic"),
        (Hosting, "fedopt"),
        (Joining, ""),
        (client.ClientOptions, ""),
    ],
)
def test_the_options_are_those_of_the_parser(kind: Any, name: str) -> None:
    parsed, default = kind, None
    if name:
        config = from_mapping({"course": {"name": name}, "topology": {"parameters": {"degree": 3}}})
        parsed, default = kind[type(config.course)], kind(config=config)
    with redirect_stdout(io.StringIO()) as text, suppress(SystemExit):
        tyro.cli(parsed, args=["--help"], default=default)
    theirs = set(re.findall(r"^[│ ] (--\w[\w.-]*)", text.getvalue(), re.MULTILINE))
    assert {each.name for each in options_of(kind, default)} == theirs
