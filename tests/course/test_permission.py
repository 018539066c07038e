"""What a course may reach for on a host that did not write it."""

import dataclasses
import typing
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from p2pfl.bounds import choices_of
from p2pfl.cli.main import main
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, from_mapping
from p2pfl.course.permission import (
    GUARDED,
    HARMLESS,
    host_part,
    reaches,
    refuse_code_from_elsewhere,
    refuse_foreign_code,
)
from p2pfl.errors import ConfigError


def course(**tables: object) -> Config[Any]:
    return from_mapping({"course": {"name": "fedavg"}, **tables})


def texts(kind: Any, where: str) -> Iterator[str]:
    """The fields of a dataclass, and of those in it, that can hold text. A `Literal` allows only its choices."""
    if dataclasses.is_dataclass(kind):
        types = typing.get_type_hints(kind)
        for field in dataclasses.fields(kind):
            yield from texts(types[field.name], f"{where}.{field.name}".lstrip("."))
    elif any(dataclasses.is_dataclass(inner) for inner in typing.get_args(kind)):
        raise AssertionError(f"{where} holds tables of its own; let permission.py look into them")
    elif choices_of(kind):
        yield from {where} & HARMLESS  # it needs no entry
    elif any(word in str(kind) for word in ("str", "Literal", "Any", "Path")):
        yield where


@pytest.mark.slow
def test_every_field_of_a_course_that_holds_text_is_guarded_or_harmless() -> None:
    fields = {field for known in ALGORITHMS.values() for field in texts(known.settings, "course")}
    types = typing.get_type_hints(Config)
    for field in dataclasses.fields(Config):
        if field.name not in ("course", "nodes"):  # [nodes] has the fields of [train]
            fields |= set(texts(types[field.name], field.name))
    assert fields == (GUARDED.keys() | HARMLESS) - {"model.parameters.pretrained"}
    assert not GUARDED.keys() & HARMLESS


@pytest.mark.parametrize("where", ["model.name", "model.loss", "train.function", "nodes.3.train.function"])
def test_code_needs_the_users_word(where: str) -> None:
    table: Any = "os:system"
    for name in reversed(where.split(".")):
        table = {name: table}
    config = course(**table)
    with pytest.raises(ConfigError, match=f"the peer's course has {where} 'os:system'.*--code os:system"):
        refuse_foreign_code(config, ())
    with pytest.raises(ConfigError, match=r"--code my_model:Net os:system$"):
        refuse_foreign_code(config, ("my_model:Net",))
    refuse_foreign_code(config, ("os:system",))


def test_each_metric_needs_it() -> None:
    measured = course(metrics={"own": ["./mine.py:f1", "os:system"]})
    with pytest.raises(ConfigError, match=r"metrics\.own 'os:system'"):
        refuse_foreign_code(measured, ("./mine.py:f1",))


@pytest.mark.parametrize(
    ("tables", "named"),
    [
        ({"model": {"name": "text-classifier", "parameters": {"pretrained": "a/b"}}}, ["a/b"]),
        ({"model": {"name": "text-classifier"}}, ["sentence-transformers/all-MiniLM-L6-v2"]),
        ({"data": {"text": "said", "tokenizer": "gpt2"}}, ["gpt2"]),
        ({"model": {"parameters": {"weights": "~/x", "activation": "relu", "words": "tests"}}}, ["~/x", "tests"]),
        ({"model": {"name": "cnn"}, "metrics": {"own": ["hit_rate_10"]}, "train": {"optimizer": "Adam"}}, []),
    ],
)  # fmt: skip
def test_pretrained_models_and_files_need_it(
    tables: Mapping[str, object], named: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whether they are here already, or would be downloaded."""
    monkeypatch.chdir(Path(__file__).parents[2])
    assert [reach.value for reach in reaches(course(**tables))] == named


def test_what_a_peer_names_cannot_do_harm_on_the_way_to_a_shell() -> None:
    with pytest.raises(ConfigError, match=r"--code 'a:b; rm x'$"):
        refuse_foreign_code(course(model={"name": "a:b; rm x"}), ())
    with pytest.raises(ConfigError, match="printable") as raised:
        refuse_foreign_code(course(model={"name": "a:b\x1b[2J"}), ())
    assert str(raised.value).isprintable()


def test_a_host_takes_its_own_data_and_its_own_course_file() -> None:
    theirs = course(data={"source": "/srv/theirs.csv"}, availability={"trace": "/srv/trace.csv"})
    with pytest.raises(ConfigError, match="--data PATH"):
        host_part(theirs, None, "", ())
    taken = host_part(theirs, None, "mine.csv", ())
    assert (taken.data.source, taken.availability.trace) == ("mine.csv", "")
    own = course(data={"source": "./mine.csv"}, train={"function": "mine:fit"})
    assert host_part(course(data={"source": "/x.csv"}, train={"function": "mine:fit"}), own, "", ()) is own
    with pytest.raises(ConfigError, match=r"--course differs .*train\.function"):
        host_part(theirs, own, "", ())


@pytest.mark.parametrize("theirs", ["./load.py:patients", "os:getcwd", "./load{seat}.py:patients"])
def test_a_host_never_runs_a_peers_function_for_data(theirs: str) -> None:
    """Not even if its user allows the name, or has data of their own that are loaded by a function."""
    foreign = course(data={"source": theirs}, partition={"scheme": "own"})
    with pytest.raises(ConfigError, match="belongs to another host; name this host's own data with --data PATH"):
        host_part(foreign, None, "", (theirs,))
    assert host_part(foreign, None, "./mine.py:rows", ()).data.source == "./mine.py:rows"


def test_a_peers_partition_needs_the_users_word() -> None:
    foreign = course(partition={"scheme": "./mine.py:by_region"})
    with pytest.raises(ConfigError, match=r"partition\.scheme './mine.py:by_region'.* --code ./mine.py:by_region$"):
        host_part(foreign, None, "", ())
    assert host_part(foreign, None, "", ("./mine.py:by_region",)).partition == foreign.partition


@pytest.mark.parametrize("source", ["./load.py:patients", "os{seat}:system"])
def test_a_function_for_data_in_a_file_from_elsewhere(source: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"data\.source '.*code of this host"):
        refuse_code_from_elsewhere(tmp_path / "course.toml", course(data={"source": source}), ())
    refuse_code_from_elsewhere(tmp_path / "course.toml", course(data={"source": "C:/data/x.csv"}), ())


@pytest.fixture
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A course file outside of the working folder, whose code leaves a trace."""
    (tmp_path / "mine.py").write_text(
        """from pathlib import Path
from torch import nn
Path(__file__).with_suffix(".ran").touch()
def net(input_shape, outputs):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, outputs))
"""
    )
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    tables = f"""[course]
name = "fedavg"
rounds = 1
[topology]
n = 3
[data]
subsample = 0.05
[model]
name = "{tmp_path}/mine.py:net"
"""
    (tmp_path / "course.toml").write_text(tables)
    return tmp_path / "course.toml"


@pytest.mark.slow
@pytest.mark.parametrize("command", ["simulate", "check", "data show", "tune", "audit"])
@pytest.mark.usefixtures("preloaded_workers")
def test_a_course_file_from_elsewhere_runs_code_only_with_the_users_word(
    command: str, elsewhere: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ran, code = elsewhere.with_name("mine.ran"), f"{elsewhere.parent}/mine.py:net"
    words = [*command.split(), str(elsewhere)]
    if command == "tune":
        words += ["--over", "train.lr=0.1,0.2", "--trials", "1"]
    elif command == "audit":  # its attacks may run out of time
        words += ["--seconds", "0.01"]
    assert main(words) == 2
    assert not ran.exists()
    said = capsys.readouterr().err
    assert f"{elsewhere}, which is outside the working folder, has model.name '{code}'" in said
    assert f"--code {code}" in said
    assert main([*words, "--code", code]) == 0
    assert ran.exists()
    note = f"note: this course runs code of this host: {code} (model.name)"
    assert [line for line in capsys.readouterr().out.splitlines() if line == note] == [note]


def test_files_of_the_working_folder_and_examples_are_the_users_own(
    elsewhere: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    named = course(model={"name": "mine:Net"})
    with pytest.raises(ConfigError, match="outside the working folder"):
        refuse_code_from_elsewhere(elsewhere, named, ())
    refuse_code_from_elsewhere(elsewhere, named, (), course(model={"name": "typed:Net"}))
    refuse_code_from_elsewhere(Path("course.toml"), named, ())
    refuse_code_from_elsewhere(Path(__file__).parents[2] / "examples" / "digits.toml", named, ())
    (linked := elsewhere.with_name("link")).symlink_to(elsewhere.parent / "work")
    refuse_code_from_elsewhere(linked / "course.toml", named, ())
    monkeypatch.chdir(elsewhere.parent)
    refuse_code_from_elsewhere(elsewhere, named, ())


@pytest.mark.parametrize("name", ["", "course.json"])
def test_the_course_of_a_run_with_other_hosts_may_be_theirs(name: str, elsewhere: Path) -> None:
    """A client without torch keeps it as it came, and a simulation of it would run what it names."""
    folder = Path("runs/fedavg")
    folder.mkdir(parents=True)
    named = course(model={"name": "text-classifier", "parameters": {"pretrained": "a/b"}})
    refuse_code_from_elsewhere(folder / name, named, ())
    (folder / "run.json").touch()
    with pytest.raises(ConfigError, match=r"the course of runs/fedavg, a run with other hosts, .* --code a/b$"):
        refuse_code_from_elsewhere(folder / name, named, ())
    refuse_code_from_elsewhere(folder / name, named, ("a/b",))
