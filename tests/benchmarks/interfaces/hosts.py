"""The commands that serve or link: each row has the CPU time of all its processes, from their start to their end."""

import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.request import urlopen

from tests.benchmarks.flower import PROJECT, offline_environment
from tests.benchmarks.interfaces.commands import SCRIPT
from tests.benchmarks.interfaces.predict import write_patients
from tests.benchmarks.interfaces.rows import Row, children_seconds, environment, p2pfl, python
from tests.end_to_end.process import free_port

_PATIENCE_SECONDS = 300
_OF_CLIENTS = 'course = {{ name = "fedavg", rounds = {} }}\ntopology = {{ n = 3 }}\ndata = {{ source = "digits" }}\n'
_LANGUAGE_MODEL = """
import pathlib, transformers
from tests.learn.kit import save_tokenizer

config = transformers.LlamaConfig(vocab_size=1000, hidden_size=256, intermediate_size=512, num_hidden_layers=12)
transformers.LlamaForCausalLM(config).save_pretrained("whole")
save_tokenizer(pathlib.Path("whole"))
"""


class _Started:
    """A command in the background."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self._process = process
        self._log = log

    def see(self, pattern: str) -> str:
        """Wait until its output has this pattern, and return the match."""
        end = time.monotonic() + _PATIENCE_SECONDS
        while not (found := re.search(pattern, self._log.read_text())):
            assert self._process.poll() is None and time.monotonic() < end, self._log.read_text()
            time.sleep(0.05)
        return found[0]

    def finish(self, number: signal.Signals | None = None) -> str:
        """Wait for its end, after a signal if it needs one. Returns its output."""
        if number:
            self._process.send_signal(number)
        assert self._process.wait(_PATIENCE_SECONDS) == 0 or number == signal.SIGINT, self._log.read_text()
        return self._log.read_text()


@contextmanager
def _started(folder: Path, *arguments: object) -> Iterator[_Started]:
    folder.mkdir(exist_ok=True)
    command = [sys.executable, "-u", "-m", "p2pfl", *map(str, arguments)]
    variables = environment(offline_environment(folder))
    with (folder / "output").open("wb") as log:
        process = subprocess.Popen(command, cwd=folder, env=variables, stdout=log, stderr=log)
    try:
        yield _Started(process, folder / "output")
    finally:
        process.kill()
        process.wait()


def _course(rounds: int, folder: Path) -> tuple[float, float]:
    """`host`, two `invite` and `join`, beside the same course in one process."""
    hub = folder / "hub"
    for seed, name in enumerate(("hub", "a", "b")):
        (folder / name).mkdir()
        write_patients(folder / name / "own.csv", 100 * rounds, seed)
    p2pfl(hub, *f"init --data own.csv --label ill --algorithm fedavg --nodes 3 --course.rounds {rounds}".split())
    baseline = p2pfl(hub, "simulate", "course.toml", "--runs", "simulated").cpu_seconds
    before = children_seconds()
    with _started(hub, "host", "--listen", f"127.0.0.1:{free_port()}") as host:
        host.see("p2pfl invite")
        join = ("join", p2pfl(hub, "invite").output.strip(), "--data", "own.csv")
        with _started(folder / "a", *join) as first, _started(folder / "b", *join) as second:
            outputs = [each.finish() for each in (host, first, second)]
    assert "accuracy" in outputs[0]
    return children_seconds() - before, baseline


def _nodes(rounds: int, folder: Path) -> tuple[float, float]:
    """Three times `node` with a script, beside three Pythons that import what a link needs."""
    (folder / "mean.py").write_text(SCRIPT)
    p2pfl(folder, "key", "network.key")
    peers = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    shared = ("node", "../mean.py", "--network-key", "../network.key", "--peers", *peers)
    a, b, c = (_started(folder / each[-5:], *shared, "--listen", each, "--", rounds) for each in peers)
    before = children_seconds()
    with a as first, b as second, c as third:
        for each in (first, second, third):
            each.finish()  # the script checks its mean
    return children_seconds() - before, 3 * python(folder, "-c", "import aiohttp.web, nacl.bindings, numpy").cpu_seconds


def _view(rounds: int, folder: Path) -> tuple[float, float]:
    p2pfl(folder, "simulate", "digits", "--run", "digits", "--course.rounds", rounds, "--train.epochs", 1)
    before = children_seconds()
    with _started(folder, "view", "runs/digits", "--no-browser", "--listen", f"127.0.0.1:{free_port()}") as view:
        with urlopen(view.see(r"http://\S+(?=\s)")) as page:
            assert b"<html" in page.read()
        view.finish(signal.SIGINT)
    return children_seconds() - before, python(folder, "-c", "import aiohttp.web, numpy").cpu_seconds


def _client(rounds: int, folder: Path) -> tuple[float, float]:
    """`node` with a course and two `client`, beside the same course in one process."""
    (folder / "course.toml").write_text(_OF_CLIENTS.format(rounds))
    (folder / "own.py").write_text("def fit(weights):\n    return {k: v * 0.9 for k, v in weights.items()}, 10, 1.0\n")
    baseline = p2pfl(folder, "simulate", "course.toml", "--runs", "simulated").cpu_seconds
    address = f"127.0.0.1:{free_port()}"
    client = ("client", "--peers", address, "--unmasked", "--fit", f"{folder / 'own.py'}:fit")
    before = children_seconds()
    with _started(folder, "node", "--course", "course.toml", "--listen", address, "--unmasked") as hub:
        hub.see(address)
        with _started(folder / "a", *client) as first, _started(folder / "b", *client) as second:
            outputs = [each.finish() for each in (hub, first, second)]
    assert "accuracy" in outputs[0]
    return children_seconds() - before, baseline


def _relay(folder: Path) -> tuple[float, float]:
    key = p2pfl(folder, "key", "--for-relay").output.strip()
    address = f"127.0.0.1:{free_port()}"
    before = children_seconds()
    with _started(folder / "relay", "relay", key, "--listen", address) as relay:
        relay.see(address)
        relay.finish(signal.SIGTERM)
    return children_seconds() - before, python(folder, "-c", "import aiohttp.web, nacl.bindings").cpu_seconds


def _doctor(folder: Path) -> tuple[float, float]:
    p2pfl(folder, "key", "network.key")
    address = f"127.0.0.1:{free_port()}"
    key = ("--network-key", folder / "network.key")
    with _started(folder / "hub", "node", "--course", "digits", "--listen", address, "--unmasked", *key) as hub:
        hub.see(address)
        ours = p2pfl(folder, "doctor", "--peers", address, *key)
    assert address in ours.output
    return ours.cpu_seconds, python(folder, "-c", "import aiohttp.web, nacl.bindings").cpu_seconds


def _emulator(folder: Path) -> tuple[float, float]:
    python(folder, "-c", _LANGUAGE_MODEL)
    ours = p2pfl(folder, "emulator", "whole", "--to", "part")
    assert (folder / "part/model.safetensors").stat().st_size < (folder / "whole/model.safetensors").stat().st_size
    copying = "import transformers as t; t.AutoModelForCausalLM.from_pretrained('whole').save_pretrained('copy')"
    return ours.cpu_seconds, python(folder, "-c", copying).cpu_seconds


def _flower(nodes: int, folder: Path) -> tuple[float, float]:
    (folder / "pyproject.toml").write_text(PROJECT)
    variables = offline_environment(folder) | {"BENCHMARK": json.dumps({"nodes": nodes, "rounds": 5})}
    ours = p2pfl(folder, "flower", "simulate", ".", "--nodes", nodes, variables=variables)
    assert any(json.loads((folder / "result.json").read_text())["model"])
    return ours.cpu_seconds, python(folder, "-c", "import tests.benchmarks.flower_app", variables=variables).cpu_seconds


ROWS = [
    Row("host-join-small", partial(_course, 5), "`simulate` of the same course", 6),
    Row("host-join-large", partial(_course, 50), "`simulate` of the same course", 4),
    Row("node-small", partial(_nodes, 5), "importing the libraries thrice", 5),
    Row("node-large", partial(_nodes, 100), "importing the libraries thrice", 19),
    Row("view-small", partial(_view, 5), "importing aiohttp and numpy", 3),
    Row("view-large", partial(_view, 100), "importing aiohttp and numpy", 3),
    Row("client-small", partial(_client, 5), "`simulate` of the same course", 3),
    Row("client-large", partial(_client, 100), "`simulate` of the same course", 3),
    Row("relay", _relay, "importing aiohttp and PyNaCl", 2),
    Row("doctor", _doctor, "importing aiohttp and PyNaCl", 3),
    Row("emulator", _emulator, "transformers copies the model", 1.5),
    Row("flower-small", partial(_flower, 3), "importing the app", 2),
    Row("flower-large", partial(_flower, 50), "importing the app", 2),
]
