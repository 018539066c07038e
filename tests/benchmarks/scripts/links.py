"""The time and bytes that `simulate` predicts, beside those of four processes with shaped links. Needs root.

Each process has a network namespace, with a token bucket in each direction and 20 ms to every other. The measured time
lasts from entering the group to the end of the last script. The measured bytes are those of whole Ethernet frames.
"""

import argparse
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import pytest

from tests.benchmarks.round_cost import ROOT, Host, start_peer, wait_for_peers
from tests.benchmarks.scripts.usage import simulate
from tests.networks.internet import Internet

SITES = 4
_LATENCY_MS = 20  # of tests/networks/delay.py
_MOST_ERROR = 0.2


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--mbps", type=float, default=20)
    parser.add_argument("--weights", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--train-seconds", type=float, default=2)
    parser.add_argument("--repeat", type=int, default=3)


def predicted(work: list[object], mbps: float) -> list[float]:
    """The seconds of the simulated run, and the megabytes that each site sends."""
    links = f"--network.uplink-mbps {mbps} --network.downlink-mbps {mbps} --network.latency-ms {_LATENCY_MS}"
    with tempfile.TemporaryDirectory() as folder:
        _, rehearsal = simulate("sleeper.py", f"--nodes {SITES} {links}", work, Path(folder))
    return [rehearsal.virtual_seconds, *(site.sent_bytes / 1e6 for site in rehearsal.sites)]


def shaped_sites(internet: Internet, mbps: float) -> list[str]:
    """Add the sites, and return their names."""
    sites = [internet.site(number) for number in range(SITES)]
    internet.delay()
    bucket = f"root tbf rate {mbps}mbit burst 16kb latency 50ms"
    for site in sites:
        # With segmentation offload, the counters would have one header for up to 64 kB.
        internet.run(site, f"ip link set wan gso_max_segs 1; tc qdisc add dev wan {bucket}")
        internet.run("core", f"tc qdisc add dev {site} {bucket}; ip rule add iif {site} table 7")
    return sites


def measured(work: list[object], mbps: float) -> list[float]:
    """The same figures for real processes."""
    with tempfile.TemporaryDirectory() as shared, ExitStack() as stack:
        try:
            internet = Internet(stack)
            sites = shaped_sites(internet, mbps)
        except pytest.skip.Exception as error:
            raise SystemExit(f"the links cannot be shaped here: {error}") from None
        key, marks = Path(shared, "network.key"), Path(shared, "marks")
        marks.mkdir()
        subprocess.run([sys.executable, "-m", "p2pfl", "key", key], check=True, capture_output=True, cwd=ROOT)
        peers = [internet.address(number) for number in range(SITES)]
        command = [sys.executable, "-m", "p2pfl.node", Path(__file__).with_name("sleeper.py"), "--network-key", key]
        command += ["--folder", "state", "--peers", *peers, "--", *work, marks, SITES]
        folders, processes = [Path(shared, site) for site in sites], []
        for site, address, folder in zip(sites, peers, folders, strict=True):
            folder.mkdir()
            processes.append(start_peer(stack, command, Host(address, "wan", internet.inside(site)), folder))
        wait_for_peers(processes, folders)
        seconds = max(float(mark.read_text("ascii")) for mark in marks.iterdir())
        sent = [int(internet.run(site, "cat /sys/class/net/wan/statistics/tx_bytes")) for site in sites]
    return [seconds, *(count / 1e6 for count in sent)]


def run(options: argparse.Namespace) -> list[str]:
    work: list[object] = [options.weights, options.rounds, options.train_seconds]
    runs = {predicted: [], measured: []}
    for _ in range(options.repeat):
        for way, rows in runs.items():
            seconds, *sent = way(work, options.mbps)
            print(f"{way.__name__}: {seconds:.1f} s; MB sent: {', '.join(f'{each:.1f}' for each in sent)}", flush=True)
            rows.append([seconds, *sorted(sent, reverse=True)])  # because any site may become the leader
    prediction, truth = ([median(column) for column in zip(*rows, strict=True)] for rows in runs.values())
    names = ["seconds", *(f"MB of the site that sends {rank}most" for rank in ("", "second ", "third ", "fourth "))]
    print("\n| | predicted | measured | ratio |\n|---|---:|---:|---:|")
    misses = []
    for name, ours, real in zip(names, prediction, truth, strict=True):
        print(f"| {name} | {ours:.1f} | {real:.1f} | {ours / real:.2f} |")
        if abs(ours / real - 1) > _MOST_ERROR:
            misses.append(f"the predicted {name} are off by more than a fifth")
    return misses
