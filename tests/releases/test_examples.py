"""All programs and notebooks in `examples/` of each release run unchanged; see README.md."""

from __future__ import annotations

import ast
import asyncio
import re
import runpy
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.end_to_end.process import free_port
from tests.examples.forks import GROUP, forking_group_leaders
from tests.examples.test_examples import ALONE, EXAMPLES, HERE
from tests.preloaded import NODE
from tests.releases.editions import Edition, code_of, editions, meaning_of
from tests.releases.kit import (
    EIGHTH,
    FIFTH,
    NINTH,
    SECOND,
    SEVENTH,
    TENTH,
    in_folder,
    old_names,
    p2pfl,
    releases,
    run_script,
    unpacked,
)

pytestmark = [pytest.mark.slow, old_names]

SLOW = {"demo.py", "gossip.py", "gossip_privacy.py", "hierarchical.py", "privacy.py", "without_torch.py"}
ONLY_IMPORTS_DIFFER = {"gossip.py", "hierarchical.py"}  # from the present ones; test_imports.py checks the old names
TESTED_APART = ("training_loop/", "group.py", "train.py", "compare/normalised.py")  # the last is fedbn.toml's model
NOT_RUN = ("several_gpus/",)  # needs torchrun and a download; tests/benchmarks/several_ranks.py runs the present one


def is_current(edition: Edition) -> bool:
    """Whether `examples/` still has this program, so that CI runs it in tests/examples."""
    if edition.name not in (*ALONE, *HERE):
        return False
    return meaning_of(edition.name, (EXAMPLES / edition.name).read_bytes()) == edition.meaning


def examples(ending: str) -> list[Any]:
    """The editions that no other test runs. CI runs one edition of a slow program: the first, or the present one."""
    found = []
    for each in editions(ending):
        if not each.name.startswith(TESTED_APART + NOT_RUN) and not is_current(each):
            is_further = not each.is_first or each.name in ONLY_IMPORTS_DIFFER
            marks = pytest.mark.full if each.name in SLOW and is_further else ()
            found.append(pytest.param(each.release, each.name, id=each.id, marks=marks))
    return found


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("name", "one", "same", "other"),
    [
        ("a.py", b'"Old."\nf("x")', b'"New."\nf(  # why\n  "x")', b'"Old."\nf("y")'),
        ("a.toml", b"a = { b = 1 }", b"# why\n[a]\nb = 1", b"a = { b = 1.0 }"),
    ],
    ids=["program", "course"],
)
def test_only_words_and_layout_make_no_new_edition(name: str, one: bytes, same: bytes, other: bytes) -> None:
    assert meaning_of(name, one) == meaning_of(name, same) != meaning_of(name, other)


@pytest.mark.sockets
@pytest.mark.parametrize(("release", "name"), examples(".py"))
def test_a_program_runs_unchanged(
    release: Path, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(unpacked("examples", tmp_path, release))
    monkeypatch.setattr(sys, "argv", [name])
    if name == "without_torch.py":  # it shows that torch is not loaded
        subprocess.run([sys.executable, f"examples/{name}"], check=True)
    elif name.startswith("test_"):  # a user's own test
        subprocess.run([sys.executable, "-m", "pytest", f"examples/{name}"], check=True)
    elif name == "demo.py":  # it starts five hosts
        with forking_group_leaders(*NODE), pytest.raises(SystemExit) as end:
            runpy.run_path(str(tmp_path / "examples" / name), run_name="__main__")  # Python's __file__ is absolute too
        assert end.value.code == 0
    else:
        monkeypatch.setattr("logging.config.dictConfig", lambda config: None)  # uvicorn's would close pytest's streams
        runpy.run_path(f"examples/{name}", run_name="__main__")
    assert capfd.readouterr().out


@pytest.mark.sockets
@pytest.mark.parametrize(("release", "name"), examples(".ipynb"))
async def test_a_notebook_runs_unchanged(
    release: Path, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(unpacked("examples", tmp_path, release))
    monkeypatch.setenv("MPLBACKEND", "agg")
    text = code_of((tmp_path / "examples" / name).read_bytes())
    await eval(compile(text, name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {})
    assert "was the best" in capsys.readouterr().out


@pytest.mark.sockets(patient=True)
@pytest.mark.preloaded(*GROUP)
@releases(FIFTH, since=FIFTH)
async def test_the_program_of_a_group_runs_unchanged(release: Path, tmp_path: Path) -> None:
    unpacked("examples", tmp_path, release)
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    async with asyncio.TaskGroup() as group:
        runs = [group.create_task(run_script(tmp_path, "examples/group.py", str(n), *hosts)) for n in range(3)]
    first, *others = (ast.literal_eval(run.result()) for run in runs)
    assert others == [first, first] and first == pytest.approx([1, -2, 3], abs=0.1)


@releases(SEVENTH, EIGHTH, NINTH, TENTH, since=SEVENTH)
def test_the_script_of_the_readme_is_simulated_unchanged(release, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(unpacked("examples", tmp_path, release) / "examples")
    assert p2pfl("simulate", "train.py", "--nodes", "3") == 0
    assert re.search(r"accuracy 0\.9", capfd.readouterr().out)


@pytest.mark.sockets
@pytest.mark.preloaded("sklearn.datasets")
async def test_the_training_scripts_run_unchanged(tmp_path: Path) -> None:
    """`client.py` dials port 7700, so this test needs that port for its own server."""
    try:
        socket.create_server(("127.0.0.1", 7700)).close()
    except OSError:
        pytest.skip("port 7700 is in use")
    folder = unpacked("examples", tmp_path, SECOND) / "examples/training_loop"
    await run_script(folder, "alone.py", "0")
    (folder / "digits-0.pt").unlink()
    async with in_folder(folder, "node", "--course", "course.toml", "--listen", ":7700") as hub:
        await hub.address()
        async with asyncio.TaskGroup() as group:
            for site in ("0", "1"):
                group.create_task(run_script(folder, "client.py", site))
        assert await hub.end() == 0, hub.stderr
    assert (folder / "digits-0.pt").exists() and (folder / "digits-1.pt").exists()
