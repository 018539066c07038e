"""The scenarios of `make bench`, and the processes that measure them."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.benchmarks.against_release.comparison import Costs
from tests.benchmarks.against_release.trees import BenchError

DRIVER = Path(__file__).with_name("driver.py")


@dataclass(frozen=True)
class Scenario:
    """A function of driver.py, with its arguments."""

    function: str
    arguments: Mapping[str, Any]
    toy: Mapping[str, Any] | None = None
    """Arguments that make it small, for tests."""
    memory: bool = False
    """Whether the peak memory counts, besides the CPU time."""
    pairs: int = 1
    """The number of measurements. Those of several seconds agree within about 1 %, so one is enough."""
    max_pairs: int = 3
    """The number of measurements of a suspect."""


def _course(rounds: int, nodes: int, course: Mapping[str, Any], images: int = 0, **tables: Any) -> Scenario:
    """A simulation. The tables mean the same in both trees. `images`: random ones of 28 x 28 replace the digits."""
    tables = {"topology": {}, **tables, "course": {"name": "fedavg", "evaluate": "none", **course}}
    toy = {"rounds": 1, "nodes": min(nodes, 9), "images": min(images, 160)}
    return Scenario("simulation", {"rounds": rounds, "nodes": nodes, "images": images, "tables": tables}, toy)


def _lenet(rounds: int, batch: int) -> Scenario:
    return _course(rounds, 11, {}, 6400, model={"name": "./lenet.py:lenet"}, train={"batch_size": batch, "lr": 0.01})


def _many(nodes: int) -> dict[str, list[str]]:
    line = f"simulate digits --topology.n {nodes} --course.fraction 1 --partition.scheme bootstrap --course.rounds 2"
    return {"words": line.split()}


_SHORT: Mapping[str, Any] = {"pairs": 3, "max_pairs": 7}
SCENARIOS = {
    "mlp": _course(
        150, 101, {"fraction": 0.1}, partition={"scheme": "bootstrap", "examples_per_client": 15},
        model={"name": "mlp", "hidden": [128]}, train={"epochs": 5, "batch_size": 5},
    ),
    "lenet-10": _lenet(2, batch=10),
    "lenet-64": _lenet(3, batch=64),
    "cnn": _course(3, 11, {}, 400, model={"name": "cnn"}, train={"batch_size": 20, "lr": 0.02}),
    "many-clients": Scenario("command", _many(20_001), _many(21), memory=True),
    "gossip": _course(60, 16, {"name": "dpsgd"}, topology={"family": "torus"}),
    "secagg": _course(20, 11, {"privacy": "secagg+consistency", "secagg": {"most_examples": 200}}),
    "masked-peers": Scenario("masked_peers", {"rounds": 20}, {"rounds": 1}),
    "question": Scenario("question", {"times": 10}, {"times": 1}),
    "empty-round": Scenario("empty_rounds", {"rounds": 2000}, {"rounds": 5}, **_SHORT),
    "host-round": Scenario("hosts", {"rounds": 200}, {"rounds": 3}),
    "link": Scenario("link", {"megabytes": 32, "times": 16}, {"megabytes": 1, "times": 1}, **_SHORT),
    "idle-node": Scenario("idle_node", {}, memory=True, **_SHORT),
    "start-node": Scenario("hosts", {"rounds": 0}),
    "start-table-node": Scenario("table_hosts", {"whole": False}, memory=True, **_SHORT),
    "table-nodes": Scenario("table_hosts", {"whole": True}, memory=True, **_SHORT),
    "start-simulate": Scenario("command", {"words": ["simulate", "digits", "--course.rounds", "1"]}),
}  # fmt: skip


def measure(scenario: Scenario, trees: Sequence[Path], *, toy: bool = False) -> list[Costs | None]:
    """Run a scenario with each tree, all at once. None for a tree that lacks the command. Raises BenchError.

    On Linux the processes share one core, in turns of milliseconds. So whatever else slows the host hits all alike.
    """
    arguments = {**scenario.arguments, **(scenario.toy or {} if toy else {})}
    with ExitStack() as stack:
        started = [stack.enter_context(_driver(tree, scenario.function, arguments)) for tree in trees]
        return [_costs(process, folder, memory=scenario.memory) for process, folder in started]


@contextmanager
def _driver(tree: Path, function: str, arguments: Mapping[str, Any]) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    with tempfile.TemporaryDirectory(prefix="p2pfl-bench-") as folder, Path(folder, "output").open("wb") as output:
        threads = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
        environment = {**os.environ, **threads, "PYTHONPATH": str(tree), "PYTHONHASHSEED": "0", "XDG_DATA_HOME": folder}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        command = [sys.executable, "-P", str(DRIVER), function, json.dumps(arguments)]
        process = subprocess.Popen(
            command,
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=0,
        )
        try:
            yield process, Path(folder)
        finally:
            if process.returncode is None:  # after Ctrl-C, or a failure of the other tree
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def _costs(process: subprocess.Popen[bytes], folder: Path, *, memory: bool) -> Costs | None:
    """Wait for a driver. One that reports no costs is measured as a whole."""
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        said = (folder / "output").read_text(encoding="utf-8", errors="replace")
        if "there is no command" in said:
            return None
        raise BenchError(f"its process ended with code {process.returncode}:\n{said[-2000:]}")
    costs = json.loads((folder / "costs.json").read_bytes()) if (folder / "costs.json").exists() else {}
    peak = {"peak MB": used.ru_maxrss / (1e6 if sys.platform == "darwin" else 1e6 / 1024)} if memory else {}
    return (costs or {"CPU s": used.ru_utime + used.ru_stime}) | peak
