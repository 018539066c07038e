import asyncio
from pathlib import Path

import numpy as np
import orjson
from safetensors.numpy import load_file

from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.hosting.joining.resume import begin
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.hosting.running import print_saved_report, report, run_roles
from p2pfl.course.runs.run_folder import RunMark
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import RoundEnded
from p2pfl.node.node import Node
from p2pfl.terminal.console import Display
from tests.node.kit import QUIET, make


class Rounds:
    """Two of them, a second each; only the first has measured something."""

    async def run(self, node: Node) -> None:
        for number, metrics in enumerate([{"loss": 0.5}, {}], 1):
            await asyncio.sleep(1)
            node.emit(RoundEnded(number, 2, metrics))


async def test_what_becomes_of_a_course_is_in_the_folder_of_its_run(tmp_path: Path) -> None:
    options, display = ProcessOptions(runs=tmp_path), Display(as_json=False, total=0, quiet=True)
    course = to_mapping(from_mapping({"course": {"name": "fedavg"}}))
    with (kept := begin(options, RunMark("run", "course", "me", 3), course)).folder as folder:
        async with make(MemoryNetwork(), "me", settings=QUIET) as node:
            ran = await run_roles(node, kept, display, [Rounds()])
            assert (node.seat, node.members.own.run) == (3, "run")
        assert ran.metrics == {"loss": 0.5}
        layout, params = ArrayLayout.of({"w": (2, 1)}), np.arange(2, dtype=np.float32)
        report(kept, display, ran, layout, params, train_flops=7.0)
    rows = [orjson.loads(line) for line in (folder.path / "metrics.jsonl").read_bytes().splitlines()]
    assert [row["round"] for row in rows] == [1, 2]
    assert load_file(folder.path / "model.safetensors")["w"].tolist() == [[0], [1]]
    figures = orjson.loads((folder.path / "report.json").read_bytes())
    assert (figures["seat"], figures["metrics"], figures["train_flops"]) == (3, {"loss": 0.5}, 7.0)
    again = print_saved_report(options, "me", display, "course")
    assert again is not None, "we may have been killed after that"
    assert again.path == folder.path
    assert print_saved_report(options, "me", display, "another") is None
    again.end()
    assert print_saved_report(options, "me", display) is None
