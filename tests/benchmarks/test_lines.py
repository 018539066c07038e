"""The benchmark of slow, distant lines, in small."""

import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

if sys.platform != "linux":
    pytest.skip("network namespaces are those of Linux", allow_module_level=True)
pytest.importorskip("psutil")

from tests.benchmarks.lines.network import Bottleneck, Lines
from tests.benchmarks.lines.nodes import round_seconds
from tests.benchmarks.lines.rows import Row
from tests.benchmarks.round_cost import ROOT

LINES = Lines(sites=4, mbps=20, hub_mbps=200, rtt_ms=150)


@pytest.mark.parametrize(
    ("program", "hub_mbps", "seconds"),
    [
        ("peers", 200, 1.5 * 1.6 + 0.15),  # a model of 32 Mbit takes 1.6 s on a site's line
        ("ring", 200, 2 * 1.6 + 0.15),
        ("star", 200, 2 * 1.6 + 0.15),
        ("secagg", 20, 8 * 1.6 + 0.15),
        ("relayed", 200, 1.5 * 1.6 + 0.3),
        ("relayed", 20, 6 * 1.6 + 0.3),
    ],
)
def test_the_limit_is_the_busiest_line_and_a_round_trip(program: str, hub_mbps: float, seconds: float) -> None:
    row = Row(program, replace(LINES, hub_mbps=hub_mbps), weights=1_000_000, rounds=1)
    assert row.limit_seconds == pytest.approx(seconds)


def test_a_bottleneck_queues_a_tenth_of_a_second_and_drops_the_rest() -> None:
    bottleneck = Bottleneck(mbps=0.2)
    assert [bottleneck.passed_at(1000, now=0) for _ in range(4)] == pytest.approx([0.04, 0.08, 0.12, None])
    assert bottleneck.passed_at(1000, now=1) == pytest.approx(1.04)


def test_a_round_is_the_median_without_the_first_and_without_training() -> None:
    assert round_seconds([0, 100, 103, 107, 127]) == 3


@pytest.mark.slow
@pytest.mark.skipif(
    bool(os.geteuid()) or not shutil.which("ip") or not Path("/dev/net/tun").exists(), reason="needs root, ip and TUN"
)
def test_no_round_beats_the_limit_of_its_lines() -> None:
    """The emulated lines, and no host's speed, set the limit. So a round below it has taken another way."""
    command = [sys.executable, "-m", "tests.benchmarks.lines", "--programs", "star", "--with-loss", "relayed"]
    command += ["--sites=3", "--weights=40000", "--mbps=2", "--rtt-ms=20", "--rounds=1", "--repeats=1", "--without-bbr"]
    output = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout
    star, relayed = (line.split(" | ") for line in output.splitlines()[-2:])
    for _, control, seconds, limit, *_ in (star, relayed):
        assert control == "cubic"
        assert float(seconds) > float(limit)
    assert float(star[-1].rstrip(" |")) > float(star[3])  # nor does a predicted one
