"""The examples and the code of the manual in which a program chooses its own topology."""

import asyncio
import re
import subprocess
import sys
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import pytest

import p2pfl
from p2pfl.cli.main import main
from tests.manual.test_docs import blocks
from tests.preloaded import all_forked
from tests.script.course_backend.embedded import FINAL, SERVER, SITES, free_addresses, train

pytestmark = pytest.mark.slow
EXAMPLES = Path(__file__).parents[2] / "examples"
ALL_FINAL = pytest.approx([FINAL] * SITES, abs=0.01)
sockets = pytest.mark.sockets(patient=True)

SCRIPT = """
import p2pfl

with p2pfl.Group({arguments}) as group:
    rounds = group.rounds([0.0], 2)
    for round in rounds:
        round.state[0] += group.index
        round.average()
    print(f"the model is {{rounds.state[0]:.1f}}")
"""


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))


def run_python(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=290, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


@sockets
@pytest.mark.parametrize("topology", ["star", "peers", "ring"])
def test_services_answer_while_they_train_and_end_with_one_model(topology: str) -> None:
    done = run_python("-W", "error", EXAMPLES / "embed_in_aiohttp.py", topology)
    meanwhile = r'(?:meanwhile:  503 .+\n)*(meanwhile:  200 \{"rounds": \d+, "inside": [\d.]+\}\n)+'
    afterwards = r'(afterwards: 200 \{"rounds": 10, "inside": (0\.9\d*|1\.0)\}\n)\2{3}'
    assert re.fullmatch(meanwhile + afterwards, done.stdout), done.stdout
    assert not [line for line in done.stderr.splitlines() if not line.startswith("note: ")], done.stderr


@all_forked
def test_a_users_own_test_passes_without_the_settings_of_this_project(tmp_path: Path) -> None:
    copy = tmp_path / "test_five_sites.py"
    copy.write_bytes((EXAMPLES / copy.name).read_bytes())
    assert "1 passed" in run_python("-m", "pytest", copy).stdout


@sockets
@pytest.mark.parametrize(
    "arguments",
    [
        'peers=["a:7700", "b:7700", "c:7700"], topology="ring", masked=False',
        'peers="server:7700", topology="star", sites=9',
    ],
    ids=["ring", "star"],
)
@all_forked
def test_launch_follows_the_topology_of_the_script(arguments: str) -> None:
    Path("script.py").write_text(SCRIPT.format(arguments=arguments))
    done = run_python("-m", "p2pfl", "launch", "3", "script.py")
    assert (done.stdout + done.stderr).count("the model is 2.0") == 3, done.stdout + done.stderr
    assert len([*Path("runs").glob("*/site-*/state/courses")]) == 3  # peers have no such folder


# -- the manual --------------------------------------------------------------------------------------------------------


def function_on(page: str, name: str) -> Any:
    names = {"p2pfl": p2pfl}
    [block] = [each for each in blocks(f"docs/how-to/{page}.md", "python") if f"def {name}(" in each]
    exec(block, names)
    return names[name]


async def final_models(groups: list[p2pfl.Group], servers: list[Coroutine[None, None, None]]) -> list[float]:
    async def train_in(group: p2pfl.Group) -> float:
        async with group:
            return await train(group)

    async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
        for serving in servers:
            tasks.create_task(serving)
        sites = [tasks.create_task(train_in(group)) for group in groups]
    return [site.result() for site in sites]


@sockets
@pytest.mark.parametrize("topology", ["ring", "star"])
async def test_the_groups_on_the_page_of_topologies_train(topology: str, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = free_addresses(SITES + 1)
    assert main(["key", "network.key"]) == 0
    site = function_on("topologies", f"{topology}_site")
    serving = []
    if topology == "star":
        serving.append(function_on("topologies", "star_server")(addresses[SERVER]))

    # The page's sites have a host each. Here they share one, so each needs its own folder and port.
    real = p2pfl.Group
    groups = []
    for number in range(SITES):
        own = {"folder": str(number), "listen": addresses[number]}
        with monkeypatch.context() as patch:
            patch.setattr(p2pfl, "Group", lambda own=own, **given: real(**{**given, **own}))
            groups.append(site(addresses[SERVER] if serving else addresses[:SITES]))
    assert await final_models(groups, serving) == ALL_FINAL
