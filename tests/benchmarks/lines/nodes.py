"""The programs of the sites and of the hub, on real links and in a simulation."""

import json
import socket
import sys
import tempfile
import time
from contextlib import redirect_stdout, suppress
from itertools import pairwise
from pathlib import Path
from statistics import median

import psutil
import torch

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.runs.rehearsals import REHEARSAL
from tests.benchmarks.lines.network import address_of
from tests.benchmarks.lines.rows import TRAINING_SECONDS, Row
from tests.benchmarks.shapes import RandomSteps
from tests.benchmarks.topology_cost import WITH_FLOWER
from tests.benchmarks.topology_nodes import Place, Trainer, course_file

KEY = "network.key"  # in the folder above those of the nodes
MARKS = "trainings.jsonl"
_PORT = 7700
_UNMASKED = ("plain-peers", "ring")


class _SleepingTrainer(Trainer):
    """Notes the time of each training, and the congestion control of this site's links."""

    def train(self) -> None:
        with Path(MARKS).open("a", encoding="utf-8") as file:
            print(json.dumps({"time": time.monotonic(), "controls": _congestion_controls()}), file=file)
        self._steps.take()
        time.sleep(TRAINING_SECONDS)


def _congestion_controls() -> list[str]:
    names = []
    for connection in psutil.Process().net_connections("tcp"):
        if connection.status == psutil.CONN_ESTABLISHED:
            # suppressed: the link was closed meanwhile
            with suppress(OSError), socket.fromfd(connection.fd, connection.family, connection.type) as twin:
                names.append(twin.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0").decode())
    return names


def round_seconds(times: list[float]) -> float:
    """The median time from one global model to the next, without the training. The first round does not count."""
    return median(later - earlier for earlier, later in pairwise(times[1:])) - TRAINING_SECONDS


def run_hub(row: Row) -> None:
    address = f"{address_of(row.lines.sites)}:{_PORT}"
    if row.program in WITH_FLOWER:
        from tests.benchmarks import flower_star

        flower_star.serve(row.job, address, has_tls=False)
    elif row.program == "relayed":
        with Path("relay.key").open("w", encoding="utf-8") as file, redirect_stdout(file):
            main(["key", f"../{KEY}", "--for-relay"])
        sys.exit(main(["relay", "relay.key", "--listen", address, "--megabits", str(row.lines.hub_mbps)]))
    else:
        sys.exit(main(["node", "--course", course_file(row.job), "--listen", address, "--network-key", f"../{KEY}"]))


def run_site(row: Row, seat: int) -> None:
    *sites, hub = (f"{address_of(host)}:{_PORT}" for host in range(row.lines.sites + 1))
    trainer = _SleepingTrainer(row.job, Place(seat, sites, None))
    if row.program in WITH_FLOWER:
        from tests.benchmarks import flower_star

        flower_star.take_part(row.job, hub, trainer, has_tls=False)
        return
    if row.program == "relayed":  # the first site founds the group, and the others find it at the relay
        own = [f"127.0.0.1:{_PORT}"] if seat == 0 else []
        place = {"relays": [hub], "peers": own, "listen": own}
    elif row.program == "star":
        place = {"peers": [hub]}
    else:
        place = {"peers": sites, "listen": sites[seat]}
    if row.program in ("star", "ring"):
        place["course"] = course_file(row.job)
    with p2pfl.Group(network_key=f"../{KEY}", folder="state", masked=row.program not in _UNMASKED, **place) as group:
        for round in group.rounds(trainer.model, row.job.trainings):
            trainer.train()
            round.average()
    trainer.check()


def _simulated_site(row: Row) -> None:
    weights = {"flat": 0.02 * torch.randn(row.weights, generator=torch.Generator().manual_seed(0))}
    with p2pfl.Group(masked=row.program not in _UNMASKED) as group:
        for round in group.rounds(weights, row.job.trainings):
            RandomSteps(round.state.values(), group.index, row.lines.sites).take()
            round.average()


def predict(row: Row) -> float | None:
    """The seconds of a round by `p2pfl.simulate`. None for Flower, relays and loss, which it does not simulate."""
    lines = row.lines
    if row.program in (*WITH_FLOWER, "relayed") or lines.loss:
        return None
    network = {"latency_ms": lines.rtt_ms / 2, "uplink_mbps": lines.mbps, "downlink_mbps": lines.mbps}
    settings = {"nodes": lines.sites, "train_seconds": TRAINING_SECONDS}
    if row.program in ("star", "ring"):
        settings["topology.family"] = row.program
    if row.program == "star":
        network["coordinator_mbps"] = lines.hub_mbps
    settings |= {f"network.{name}": value for name, value in network.items()}
    with tempfile.TemporaryDirectory() as folder:
        p2pfl.simulate(_simulated_site, arguments=[row], folder=folder, settings=settings)
        costs = json.loads(Path(folder, REHEARSAL).read_bytes())["costs"]
    ends = [costs[str(number)][0] for number in range(1, row.job.trainings)]
    return round_seconds([0.0, *ends])
