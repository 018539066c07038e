"""The help is short, shows tables on request, and lists exactly the options that the parser takes."""

import io
import re
from contextlib import redirect_stdout

import pytest

from p2pfl.cli import client, host, simulate, tune
from p2pfl.cli.main import main
from p2pfl.course.hosting.options import NODE
from p2pfl.sim.faults.nemesis import FAULTS
from p2pfl.sim.faults.turnover import TURNOVER
from p2pfl.terminal.help import HelpPage
from tests.reference.commands import NAMES, declared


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
        (["host"], host._HOST_HELP),
        (["join"], host._JOIN_HELP),
    ],
)
def test_the_first_page_has_the_common_options(command: list[str], page: HelpPage) -> None:
    text = shown(*command, "--help")
    assert listed(text) == {f"--{name}" for name in page.common.split()}
    assert "-v, --verbose" in text


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("command", NAMES)
def test_every_option_is_listed_and_explained(command: str) -> None:
    options = [each for each in declared(command)[2] if "unrecognized" not in each.marks]
    assert listed(shown(*command.split(), "--help", "all")) == {each.name for each in options if each.name[0] == "-"}
    assert [each.name for each in options if not each.meaning] == []


def test_the_first_page_of_fuzz_names_every_fault() -> None:
    assert {*FAULTS, *TURNOVER} <= set(re.findall(r"\w+", shown("fuzz", "--help")))
