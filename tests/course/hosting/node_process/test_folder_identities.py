"""Nodes that start in one folder, in any order."""

from contextlib import ExitStack, closing
from itertools import permutations
from pathlib import Path

import pytest

from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.runs.run_folder import RunFolder, RunMark

HUB, CLIENT = {"listen": (":1",)}, {"peers": ("localhost:1",)}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def started(*nodes: dict) -> list[str]:
    """The ids of nodes with these options that run together."""
    with ExitStack() as running:

        def start(data: str = "", **options) -> str:
            return running.enter_context(closing(NodeProcess(ProcessOptions(**options), data=data))).node.id

        return [start(**options) for options in nodes]


@pytest.mark.slow
@pytest.mark.parametrize("own", [{"name": "a"}, {"seat": 2}, {"data": "a.csv"}, {"listen": (":2",)}, {"run": "a"}])
def test_each_node_finds_its_identity(own):
    nodes = [HUB, CLIENT | own, CLIENT]
    ids = started(*nodes)
    assert len(set(ids)) == 3
    for order in permutations(range(3)):
        assert started(*(nodes[each] for each in order)) == [ids[each] for each in order]


def test_changed_options_keep_the_identity():
    hub, a, b = started(HUB, CLIENT | {"name": "a"}, CLIENT | {"name": "b"})
    moved = {"peers": ("localhost:9",)}
    assert started(moved | {"name": "b"}, moved | {"name": "c"}, {"listen": (":9",)}) == [b, a, hub]


@pytest.mark.parametrize("noted", [True, False], ids=["this release", "an earlier one"])
def test_a_new_client_leaves_the_key_of_a_stopped_hub_alone(noted):
    [hub] = started(HUB)
    with RunFolder(Path("runs"), {}, "run") as run:
        run.mark(RunMark("run", "course", hub, 0))
    if not noted:
        Path(".p2pfl/identity.owner").unlink()
    assert started(CLIENT, HUB)[1] == hub
