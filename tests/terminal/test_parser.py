"""The parser fills a dataclass from a command line, and explains each mistake in one sentence."""

import inspect
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Literal

import pytest

from p2pfl.errors import ConfigError
from p2pfl.terminal.options import Flat, Hidden, Positional, Remainder, Repeated, Unrecognized
from p2pfl.terminal.parser import last_value, parse


class Colour(Enum):
    RED = 1
    BLUE = 2


@dataclass(frozen=True)
class Inner:
    batch_size: int = 1
    shuffle: bool = True
    scale: bool | Literal["auto"] = "auto"
    parameters: dict[str, int | float | str] = field(default_factory=dict)


@dataclass(frozen=True)
class Logs:
    verbose: bool = False


@dataclass(frozen=True)
class Few:
    size: int = 3
    """The size."""
    rate: float | None = 1.0
    names: tuple[str, ...] = ()
    name: str | None = None
    code: Repeated[str] = ()
    pair: tuple[int, float] = (0, 0.0)
    mode: Literal["fast", "slow"] = "fast"
    colour: Colour = Colour.RED
    other: Annotated[str, "--data.other"] = ""
    secret: Hidden[str] = ""
    train: Inner = field(default_factory=Inner)
    logs: Flat[Logs] = field(default_factory=Logs)


@dataclass(frozen=True)
class Files:
    first: Positional[Path]
    more: Positional[tuple[int, ...]] = ()
    html: Path | bool = False
    code: Repeated[str] = ()


@dataclass(frozen=True)
class Script:
    script: Positional[str]
    arguments: Remainder = ()
    fresh: bool = False


@dataclass(frozen=True)
class Partial:
    run: Positional[str]
    identifier: str = ""
    rest: Unrecognized = ()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("", Few()),
        ("--size 4 --size=5 --names a b", Few(5, names=("a", "b"))),
        ("--names=a b --size -2", Few(-2, names=("a", "b"))),
        ("--names a --names b --code a --code b c", Few(names=("b",), code=("a", "b", "c"))),
        ("--rate None --name None", Few(rate=None, name="None")),
        ("--rate -1e-3 --pair 1 2", Few(rate=-0.001, pair=(1, 2.0))),
        (
            "--mode slow --colour BLUE --data.other x -v",
            Few(mode="slow", colour=Colour.BLUE, other="x", logs=Logs(True)),
        ),
        ("--train.batch_size 8 --train.no-shuffle", Few(train=Inner(8, False))),
        ("--train.scale", Few(train=Inner(scale=True))),
        ("--train.scale FALSE", Few(train=Inner(scale=False))),
        ("--train.no-scale", Few(train=Inner(scale=False))),
        ("--train.parameters a 1 b 0.5 c x", Few(train=Inner(parameters={"a": 1, "b": 0.5, "c": "x"}))),
        ("--si 4 --verb", Few(4, logs=Logs(True))),
        ("a --html b 1 --code=c 2", Files(Path("a"), (1, 2), Path("b"), ("c",))),
        ("a --html", Files(Path("a"), html=True)),
        ("--html - -- --a", Files(Path("--a"), html=Path("-"))),
        ("--fresh a.py --fresh -- --help x", Script("a.py", ("--fresh", "--", "--help", "x"), fresh=True)),
        ("run --id a --identifier b --listen :1 -v", Partial("run", "b", ("--id", "a", "--listen", ":1", "-v"))),
    ],
)
def test_a_command_line_becomes_a_value(line: str, expected: Any) -> None:
    assert parse(type(expected), line.split(), "few") == expected


def test_an_instance_gives_the_defaults_and_each_of_its_keys_is_an_option() -> None:
    usual = Few(7, names=("a",), train=Inner(2, parameters={"first_key": 1, "second": 2}))
    found = parse(Few, ["--names", "--train.parameters.first-key", "5"], "few", usual)
    assert found == replace(usual, names=(), train=Inner(2, parameters={"first_key": 5, "second": 2}))


def test_no_abbreviation_gets_past_a_caller_that_looks_for_an_option() -> None:
    arguments = ["--si", "4"]
    assert last_value("--size", arguments) == ""
    with pytest.raises(ConfigError, match="--si"):
        parse(Few, arguments, "few", Few())
    assert last_value("--network-key", ["--network-key", "a", "--network_key=b", "--json"]) == "b"


@pytest.mark.parametrize(
    ("kind", "line", "named"),
    [
        (Few, "--sise 5", "mean --size"),
        (Few, "--batch-size 5", "mean --train.batch-size"),
        (Few, "--size five", "--size"),
        (Few, "--size", "--size INT"),
        (Few, "--size --rate 1", "--size INT"),
        (Few, "--size 1 2", "few --help"),
        (Few, "--code", "--code"),
        (Few, "--nam a", "--nam"),
        (Few, "--secret a", "--secret"),
        (Few, "--pair 1", "INT FLOAT"),
        (Few, "--mode quick", "fast|slow"),
        (Few, "--colour GREEN", "--colour"),
        (Few, "--train.parameters a", "KEY VALUE"),
        (Few, "--train.shuffle false", "--train.no-shuffle"),
        (Files, "", "FIRST"),
        (Files, "a b", "MORE"),
        (Files, "-x", "-x"),
    ],
)
def test_a_mistake_is_one_sentence(kind: type, line: str, named: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse(kind, line.split(), "few")
    assert "\n" not in str(caught.value)
    assert named in str(caught.value)


def test_help_ends_the_program(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        parse(Few, ["--size", "4", "--help"], "few")
    assert not end.value.code
    assert "The size." in capsys.readouterr().out


def test_a_correct_command_line_reads_no_source_code(monkeypatch: pytest.MonkeyPatch) -> None:
    @dataclass
    class Unread:
        size: int = 0

    monkeypatch.setattr(inspect, "getsource", pytest.fail)
    assert parse(Unread, ["--size", "2"], "few") == Unread(2)
