"""The same command finishes a script that was killed, and never repeats the results of one that has ended."""

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack

import nbformat
import pytest
from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError

from p2pfl import NetworkKey
from tests.end_to_end.process import free_port
from tests.preloaded import all_forked

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]
SITES = 3
SCRIPT = """
import os, signal, sys, time
from pathlib import Path
import numpy as np
import p2pfl

signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # the recipe of docs/how-to/preemption.md


def reach(point):
    order = Path(f"die in {point}")
    if group.index == 1 and order.exists():
        number = int(order.read_text())
        order.unlink()
        os.kill(os.getpid(), number)
        time.sleep(60)


data = float(Path("data.txt").read_text())
scores = []
for fold in range(1, 6):
    with p2pfl.Group(run=f"fold-{fold}") as group:
        model = {"w": np.zeros(2)}
        for round in group.rounds(model, 2):
            model["w"] += data * fold * (group.index + 1)
            reach(f"round {round.number} of fold {fold}")
            round.average()
        reach(f"the score of fold {fold}")
        scores.append(group.average(float(model["w"][0]), weight=1, name="score"))
    reach(f"the rest of fold {fold}")
print("scores:", *(f"{score:.2f}" for score in scores))
"""
SERVER = """
import asyncio, sys
import p2pfl

place = {"listen": sys.argv[1], "network_key": "key", "folder": "server"}
for fold in range(1, 6):
    asyncio.run(p2pfl.Group(topology="star", sites=3, run=f"fold-{fold}", **place).serve())
"""
POINTS = {
    "fold": "round 1 of fold 3",
    "between": "the rest of fold 3",
    "score": "the score of fold 5",
    "end": "the rest of fold 5",
}


def by_hand(data, folds=5):
    """The mean of the indexes plus 1 is 2, and each fold has two rounds."""
    return " ".join(f"{2 * 2 * data * fold:.2f}" for fold in range(1, folds + 1))


def scores_in(output):
    return re.findall(r"scores: (.*)", output)


class Project:
    """The script in a folder, with the commands of its sites."""

    def __init__(self, folder, running, topology):
        self.folder, self.running, self.topology = folder, running, topology
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(1 if topology == "star" else SITES)]
        NetworkKey.generate().save(folder / "key")
        (folder / "train.py").write_text(SCRIPT)
        (folder / "server.py").write_text(SERVER)
        (folder / "data.txt").write_text("1")

    def python(self, *arguments, **variables):
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        process = subprocess.Popen([sys.executable, *arguments], cwd=self.folder, env=os.environ | variables, **streams)
        self.running.enter_context(process)
        self.running.callback(process.kill)
        return process

    @property
    def options(self):
        return [] if self.topology == "peers" else ["--topology.family", "star"]

    def launch(self, *options):
        return end_of(self.python("-m", "p2pfl", "launch", *self.options, *options, str(SITES), "train.py"))

    def site(self, command, index):
        place = {"peers": ",".join(self.addresses), "network-key": "key", "folder": f"site-{index}"}
        place |= {"seat": str(index + 1)} if self.topology == "star" else {"listen": self.addresses[index]}
        if command == "python":
            variables = {f"P2PFL_{name.upper().replace('-', '_')}": value for name, value in place.items()}
            if self.topology == "star":
                variables["P2PFL_COURSE_SETTINGS"] = '{"topology.family": "star", "topology.n": 4}'
            return self.python("train.py", **variables)
        peers = ["--peers", *place.pop("peers").split(",")]
        size = ["--topology.n", "4"] if self.topology == "star" else []
        options = [f"--{name}={value}" for name, value in place.items()]
        return self.python("-m", "p2pfl.node", "train.py", *peers, *options, *self.options, *size)

    def server(self):
        return [self.python("server.py", self.addresses[0])] if self.topology == "star" else []


def end_of(process):
    try:
        output = process.communicate(timeout=200)[0]
    except subprocess.TimeoutExpired as error:
        pytest.fail(f"a process hangs after: {error.output}")
    return process.returncode, output


def check_stop(code, output, expected=1):
    assert code == expected and "train nothing" in output and 'accept="changed_run"' in output, output
    assert not scores_in(output)


@pytest.fixture
def project(tmp_path, topology):
    with ExitStack() as running:
        yield Project(tmp_path, running, topology)


@pytest.mark.pairings("star-python-end-SIGTERM", "peers-launch-end-SIGKILL")
@all_forked
@pytest.mark.parametrize("kill", [signal.SIGKILL, signal.SIGTERM], ids=lambda kill: kill.name)
@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize("command", ["python", "node", "launch"])
@pytest.mark.parametrize("topology", ["peers", "star"])
def test_the_same_command_finishes_five_folds_and_then_repeats_nothing(project, command, point, kill):
    order = project.folder / f"die in {POINTS[point]}"
    order.write_text(str(int(kill)))
    if command == "launch":
        code, output = project.launch()
        assert code == 1 and not order.exists(), output
        code, output = project.launch()
        assert code == 0 and scores_in(output) == [by_hand(1)] * SITES, output
        assert "earlier run" not in output
        (project.folder / "data.txt").write_text("5")
        code, output = project.launch()
        assert code == 0 and scores_in(output) == [by_hand(5)] * SITES, output
        assert len([*project.folder.glob("runs/*")]) == 2
        return

    servers = project.server()
    sites = [project.site(command, index) for index in range(SITES)]
    code, output = end_of(sites[1])
    assert code == (143 if kill == signal.SIGTERM else -kill), output
    sites[1] = project.site(command, 1)
    for code, output in map(end_of, sites):
        assert code == 0 and scores_in(output) == [by_hand(1)], output
    for code, output in map(end_of, servers):
        assert code == 0, output
    for process in [*project.server(), *(project.site(command, index) for index in range(SITES))]:
        check_stop(*end_of(process), 2 if "p2pfl.node" in process.args else 1)


@all_forked
@pytest.mark.parametrize("topology", ["peers", "star"])
def test_launch_replaces_no_run_that_is_named_or_only_to_be_loaded(project):
    (project.folder / "train.py").write_text(SCRIPT.replace("range(1, 6)", "range(1, 3)"))
    assert project.launch()[0] == 0
    (project.folder / "data.txt").write_text("5")
    [folder] = project.folder.glob("runs/*")
    check_stop(*project.launch("--run", folder.name))
    code, output = project.launch("--accept=changed_run")
    assert code == 0 and scores_in(output) == [by_hand(1, folds=2)] * SITES, output
    assert [*project.folder.glob("runs/*")] == [folder]


CELL = """
import asyncio
import numpy as np
import p2pfl

async def site(network, name):
    async with p2pfl.Node(transport=network.transport(), listen=name, folder=name) as node:
        async with p2pfl.Group(node, peers=["a", "b", "c"], folder=name) as group:
            async for round in group.rounds(np.zeros(2), 2):
                round.state += 1
                await round.average()

network = p2pfl.MemoryNetwork()
await asyncio.gather(*(site(network, name) for name in "abc"))
"""


def test_a_notebook_repeats_nothing_although_its_kernel_was_killed(tmp_path):
    def execute():
        book = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(CELL)])
        NotebookClient(book, timeout=200, shutdown_kernel="immediate").execute(cwd=str(tmp_path))

    execute()
    with pytest.raises(CellExecutionError, match="--accept changed_run"):
        execute()
