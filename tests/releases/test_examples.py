"""All programs and course files in `examples/` of each release run unchanged; see README.md."""

from __future__ import annotations

import ast
import asyncio
import json
import random
import runpy
import socket
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

import pytest

from tests.releases.kit import RELEASES, SAMPLES, SECOND, in_folder, old_names, p2pfl, run_script, unpacked

pytestmark = old_names

WITH_EXAMPLES = (RELEASES[0], SAMPLES / "40a9dca", *RELEASES[1:])
SLOW = {"demo.py", "gossip_privacy.py", "privacy.py", "without_torch.py"}
WITH_DOWNLOADS = {"language.toml", "recommendation.toml", "smollm2.toml", "peers.toml"}
PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"


def examples(ending: str) -> list[Any]:
    """Those that are not the same in an earlier release. Later editions of the slow programs are marked `full`."""
    found, seen = [], set()
    for release in WITH_EXAMPLES:
        with tarfile.open(release / "examples.tar.gz") as archive:
            for member in archive:
                name = member.name.removeprefix("./examples/")
                if not name.endswith(ending) or name.startswith("training_loop/") or name == "compare/normalised.py":
                    continue  # the first has its own test, and the second is the model of compare/fedbn.toml
                content = archive.extractfile(member).read()  # type: ignore[union-attr] # it is a file
                if (name, content) not in seen:
                    repeated = any(name == earlier for earlier, _ in seen)
                    marks = pytest.mark.full if repeated and name in SLOW else ()
                    found.append(pytest.param(release, name, id=f"{release.name}-{name}", marks=marks))
                seen.add((name, content))
    return found


def make_up_downloads(home: Path) -> None:
    """Put small stand-ins where course files look for a pretrained model, a text and ratings."""
    unpacked("adapter", home / "adapter", SECOND)
    (home / PRETRAINED).parent.mkdir()
    (home / "adapter/tiny").rename(home / PRETRAINED)
    (home / "tinyshakespeare.txt").write_text("To be, or not to be, that is the question.\n" * 500)
    draw = random.Random(1)
    ratings = [(user, film) for user in range(1, 944) for film in draw.sample(range(1, 41), 20)]
    (home / "ml-100k").mkdir()
    (home / "ml-100k/u.data").write_text("".join(f"{u}\t{film}\t{draw.randint(1, 5)}\t0\n" for u, film in ratings))


@pytest.mark.slow
@pytest.mark.sockets
@pytest.mark.parametrize(("release", "name"), examples(".py"))
def test_a_program_runs_unchanged(
    release: Path, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(unpacked("examples", tmp_path, release))
    if name in SLOW:  # some of them start processes, or show that torch is not loaded
        subprocess.run([sys.executable, f"examples/{name}"], check=True)
    else:
        monkeypatch.setattr(sys, "argv", [name])
        monkeypatch.setattr("logging.config.dictConfig", lambda config: None)  # uvicorn's would close pytest's streams
        runpy.run_path(f"examples/{name}", run_name="__main__")
    assert capfd.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), examples(".toml"))
def test_a_course_file_is_played_unchanged(
    release: Path, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(unpacked("examples", tmp_path, release))
    if Path(name).name in WITH_DOWNLOADS:
        make_up_downloads(tmp_path)
    assert p2pfl("simulate", f"examples/{name}", "--course.rounds", "1") == 0


@pytest.mark.slow
@pytest.mark.sockets
@pytest.mark.parametrize(("release", "name"), examples(".ipynb"))
async def test_a_notebook_runs_unchanged(
    release: Path, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(unpacked("examples", tmp_path, release))
    monkeypatch.setenv("MPLBACKEND", "agg")
    cells = json.loads((tmp_path / "examples" / name).read_bytes())["cells"]
    text = "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    await eval(compile(text, name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {})
    assert "was the best" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.sockets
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
