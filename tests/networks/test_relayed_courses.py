"""Whole courses by their commands, with all nodes behind routers and one of two relays dead."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.networks.internet import Internet
from tests.preloaded import NODE

pytestmark = [pytest.mark.sockets(patient=True), pytest.mark.slow]
COURSES = {
    "server": 'name = "fedavg"\n[topology]',
    "elected": 'name = "fedavg"\ncoordinator = "elect"\n[topology]',
    "gossip": 'name = "dpsgd"\nfinish = "agree"\n[topology]\nopen = true\nleast = 3',
}


@pytest.fixture
def net() -> Iterator[Internet]:
    with ExitStack() as stack:
        yield Internet(stack)


@pytest.mark.parametrize("kind", COURSES)
@pytest.mark.preloaded(*NODE)
def test_a_course_needs_no_public_node(net: Internet, tmp_path: Path, kind: str) -> None:
    def start(host: str, *arguments: str) -> subprocess.Popen[str]:
        (folder := tmp_path / host).mkdir(exist_ok=True)
        program = f"import os, runpy; os.chdir({str(folder)!r}); runpy.run_module('p2pfl', run_name='__main__')"
        return net.python(host, "-u", "-c", program, *arguments, HOME=str(folder), OMP_NUM_THREADS="1")

    course = tmp_path / "course.toml"
    course.write_text(f'[model]\nname = "logistic"\n[course]\nrounds = 5\n{COURSES[kind]}\nn = 3\n')
    home, *sites = (net.site(n, router) for n, router in enumerate(("symmetric", "keeps ports", "keeps ports"), 2))
    key = start(home, "key", "--for-relay").stdout.read().strip()
    net.site(0)  # no relay runs there
    start(net.site(1), "relay", key)
    quick = ("--compare-alone", "never", "--unmasked")
    hub = start(home, "host", str(course), *quick, "--relay", "198.18.0.2:7700", "198.18.1.2:7700")
    assert any(line.startswith("others join") for line in hub.stdout)
    invitation = start(home, "invite").stdout.read().strip()
    for node in (hub, *[start(site, "join", invitation, *quick) for site in sites]):
        output = node.stdout.read()
        assert node.wait() == 0 and "broke the protocol" not in output, output
    hashes = [json.loads(report.read_text())["model_hash"] for report in tmp_path.glob("*/runs/*/report.json")]
    assert hashes == hashes[:1] * 3
