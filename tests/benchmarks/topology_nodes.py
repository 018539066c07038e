"""The sites and servers that topology_cost.py measures. Sites make a mark before each training, and all at the end."""

import json
import math
import os
import sys
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch

from tests.benchmarks.round_peers import METER, Layers
from tests.benchmarks.shapes import RandomSteps
from tests.benchmarks.topology_cost import WITH_FLOWER, Job

_CHECKED_BITS = 8  # bfloat16 and SecAgg+ round the steps, so the check asks only for so many


@dataclass(frozen=True, slots=True)
class Place:
    """One node of a run."""

    seat: int | None
    """Of a site, from 0; None at the server."""
    addresses: list[str]
    """One for each site. A server has the first."""
    server: int | None
    """Its process id."""


class Trainer:
    """The model of a site, and the steps that stand in for its training."""

    def __init__(self, job: Job, place: Place) -> None:
        torch.manual_seed(0)
        torch.set_default_dtype(getattr(torch, job.dtype))  # a conversion would count in the peak
        self.model = Layers(job.weights, job.layers)
        torch.set_default_dtype(torch.float32)
        self._steps = RandomSteps(self.model.state_dict().values(), place.seat, job.sites)
        self._server = place.server and psutil.Process(place.server)

    def train(self) -> None:
        with METER.training():  # the mark is no part of a round either
            METER.mark(server_cpu=sum(self._server.cpu_times()[:2]) if self._server else math.nan)
            self._steps.take()

    def check(self) -> None:
        """Raises AssertionError unless the model has moved by the mean of all sites' steps."""
        self._steps.check(_CHECKED_BITS)


def course_file(job: Job) -> str:
    family, nodes = ("ring", job.sites) if job.program == "ring" else ("star", job.sites + 1)
    text = f'model.name = "script"\ntopology.family = "{family}"\ntopology.n = {nodes}\n'
    Path("job.toml").write_text(text, "utf-8")
    return "job.toml"


def _serve(job: Job, place: Place) -> None:
    from p2pfl.cli.main import main

    command = ["node", "--course", course_file(job), "--listen", place.addresses[0]]
    if job.program == "plain-star":
        command.append("--unmasked")
    if code := main(command):
        sys.exit(code)


def _take_part(job: Job, place: Place) -> None:
    from p2pfl import Group

    if job.program != "peers":
        os.environ["P2PFL_COURSE"] = course_file(job)
        os.environ["P2PFL_UNMASKED"] = "no" if job.program == "star" else "yes"
    peers, listen = (place.addresses[:1], ()) if place.server else (place.addresses, place.addresses[place.seat])
    trainer = Trainer(job, place)
    with Group(peers=peers, listen=listen, folder="state") as group:
        for round in group.rounds(trainer.model, job.trainings):
            trainer.train()
            round.average()
    trainer.check()


def _run_flower(job: Job, place: Place) -> None:
    os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")  # before Flower is loaded
    from tests.benchmarks import flower_star

    if place.seat is None:
        flower_star.serve(job, place.addresses[0])
    else:
        flower_star.take_part(job, place.addresses[0], Trainer(job, place))


def main() -> None:
    job = Job(**json.loads(sys.argv[1]))
    place = Place(**json.loads(sys.argv[2]))
    METER.ignore_holds()
    if job.program in WITH_FLOWER:
        _run_flower(job, place)
    elif place.seat is None:
        _serve(job, place)
    else:
        _take_part(job, place)
    METER.mark()


if __name__ == "__main__":
    main()
