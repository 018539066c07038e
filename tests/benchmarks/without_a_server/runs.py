"""Plays one method of the study, and measures its loss, traffic and time."""

import sys
import tempfile
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.node.events import RoundStarted

FOLDER = Path(__file__).parents[3] / "examples/compare/without_a_server"
NODES, WARMUP = 8, 100
ABSENCE = 100  # seconds that a pair of nodes is away; then the next pair leaves
POINTS = 5  # of a curve
RATES = (3e-3, 6e-3)
HALVED = (1.5e-3, 3e-3)  # for a high course.gain, which multiplies the rate


@dataclass(frozen=True)
class Method:
    """Its differences to gossip.toml."""

    steps: int = 4  # in a round
    rates: tuple[float, ...] = RATES  # of learning, to choose from
    compress: dict[str, Any] = field(default_factory=dict)
    course: dict[str, Any] = field(default_factory=dict)
    beta1: float = 0.3  # of AdamW; strong compression delays changes as momentum does
    absent: bool = False
    server: bool = False
    batches: int = 0  # above 0: one optimizer, whose steps take so many batches


METHODS = {
    "one-node": Method(rates=(1.5e-3, *RATES, 12e-3), beta1=0.9, batches=1),
    "data-parallel": Method(beta1=0.9, batches=NODES),
    "diloco": Method(25, beta1=0.9, server=True),
    "gossip-all": Method(4, HALVED, {"fraction": 0.031}),
    "gossip-10": Method(2, (6e-3,), {"fraction": 0.3, "bits": 4}, {"gain": 1.5, "history": 24}, beta1=0.6, absent=True),
    "gossip-100": Method(4, HALVED, absent=True),
    "gossip-1000": Method(10, (1.5e-3, *RATES), {"fraction": 0.008}, absent=True),
    "gossip-1000-signs": Method(10, (3e-3,), {"fraction": 0.0097, "values": "ternary"}, {"gain": 5.5}, absent=True),
}


@dataclass(frozen=True)
class Point:
    step: int
    loss: float
    megabytes: float  # sent so far, for each of the eight nodes
    seconds: float  # virtual


@dataclass(frozen=True)
class Measured:
    method: str
    rate: float
    seed: int
    curve: list[Point]
    traffic: float  # as a share of that of data-parallel training
    batches: int  # that all nodes have trained on
    waiting: float  # the share of their time online in which nodes did not train


def absences(steps: int) -> list[tuple[int, int, int]]:
    """Seat, start and end. All nodes meet in the first two seconds."""
    turns = enumerate(range(0, steps, ABSENCE))
    return [((2 * turn + each) % NODES, at + 2, min(at + ABSENCE, steps) + 2) for turn, at in turns for each in (0, 1)]


def tables_of(method: Method, text: Path, rate: float, steps: int) -> dict[str, Any]:
    tables = tomllib.loads((FOLDER / "gossip.toml").read_text("utf-8"))
    rounds, warmup = steps // method.steps, WARMUP // method.steps
    tables["data"]["source"] = str(text)
    tables["train"] |= {"lr": rate, "steps": method.steps, "warmup_rounds": warmup}
    tables["train"]["schedule_rounds"] = max(1, rounds - warmup)
    tables["train"]["optimizer_parameters"]["betas"][0] = method.beta1
    tables["compress"]["up"] |= method.compress
    tables["course"] |= method.course
    if method.server or method.batches:
        tables |= {"course": {"name": "diloco"}, "compress": {}, "topology": {"n": NODES + 1 if method.server else 2}}
    if method.batches:
        tables["course"] |= {"server_lr": 1.0, "server_momentum": 0.0, "server_nesterov": False}
        tables["train"] |= {"accumulate": method.batches, "steps": method.steps * method.batches}
    tables["course"] |= {"rounds": rounds, "evaluate": "none"}  # `measure` evaluates, outside of virtual time
    return tables


def measure(name: str, tables: dict[str, Any], seed: int) -> Measured:
    method, seats, curve, trainings = METHODS[name], {}, [], []
    steps, network = tables["course"]["rounds"] * method.steps, tables["network"]
    step_seconds = tables["train"]["batch_size"] / tables["devices"]["examples_per_second"]
    away = absences(round(steps * step_seconds)) if method.absent else []

    def note(step: int, params: Any, sent: int, seconds: float) -> None:
        if method.batches:  # calculated, not simulated
            more = method.batches > 1
            sent, seconds = more * step * reduce_bytes * NODES, step * (step_seconds + more * reduce_seconds)
        loss = evaluate(params, setup.model, setup.dataset.test, 16).loss
        curve.append(Point(step, round(loss, 4), round(sent / NODES / 1e6, 2), round(seconds, 1)))
        print(f"{name}, seed {seed}: loss {loss:.3f} at step {step} of {steps}", file=sys.stderr)

    def told(seconds: float, seat: int, event: object) -> None:
        if isinstance(event, RoundStarted):
            trainings.extend((each, seconds) for each in (range(NODES) if method.server else [seat]))
            if (step := (event.round - 1) * method.steps) >= (len(curve) + 1) * steps / POINTS:
                sent = sum(each.node.statistics().bytes_sent for each in seats.values())
                note(step, seats[seat].roles[0].params, sent, seconds)

    with tempfile.TemporaryDirectory() as folder:
        trace = Path(folder, "absent.csv")
        trace.write_text("".join(f"{seat},{since},false\n{seat},{until},true\n" for seat, since, until in away))
        setup = prepare(from_mapping(tables | {"seed": seed, "availability": {"trace": str(trace)} if away else {}}))
        reduce_bytes = 2 * (NODES - 1) * 4 * setup.model.layout.numel // NODES  # an all-reduce of float32, at one node
        reduce_seconds = 8e-6 * reduce_bytes / network["uplink_mbps"] + 2e-3 * network["latency_ms"]
        outcome = simulate(setup, Inline(), told=told, made=lambda seat: seats.update({seat.tap.seat: seat}))
    note(steps, outcome.params, outcome.bytes, outcome.virtual_seconds)
    last, length = curve[-1], method.steps * step_seconds
    offline = sum(
        max(0, min(at + length, until) - max(at, since))
        for seat, at in trainings
        for gone, since, until in away
        if seat == gone
    )
    online = (1 if method.batches else NODES) * last.seconds - sum(until - since for _, since, until in away)
    waiting, batches = 1 - (len(trainings) * length - offline) / online, len(trainings) * tables["train"]["steps"]
    traffic = last.megabytes * 1e6 / (steps * reduce_bytes)
    return Measured(name, tables["train"]["lr"], seed, curve, round(traffic, 7), batches, round(waiting, 4))
