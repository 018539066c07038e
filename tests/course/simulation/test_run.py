"""Courses in one process, on virtual time."""

from collections import Counter
from pathlib import Path

import pytest
import torch

from p2pfl.compute.cohort import CohortCompute
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.run import Outcome, simulate
from p2pfl.learn.params import model_hash
from p2pfl.learn.training.batches import Work
from p2pfl.node.events import CourseEnded
from p2pfl.sim.backlog import Backlog
from p2pfl.sim.devices import Device
from tests.learn.kit import save_language_model
from tests.matrix.places import in_memory, simulated
from tests.sweeps import sweep

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


@pytest.mark.smoke
def test_a_program_can_simulate_without_a_command_line() -> None:
    config = from_mapping({"course": {"name": "fedavg", "rounds": 2}, "topology": {"n": 3}})
    rounds: list[int] = []
    outcome = simulate(prepare(config), ended=lambda done: rounds.append(done.round))
    assert rounds == [1, 2]
    assert outcome.params.shape == (2410,)
    assert outcome.packets > 0
    assert outcome.train_flops == 2 * 1438 * 10_112, "each round each example, forward and backward"


def test_a_run_that_is_left_at_a_checkpoint_is_gone_on_with_elsewhere() -> None:
    setup = prepare(from_mapping({"course": {"name": "fedavg", "rounds": 5}, "topology": {"n": 3}}))
    saved: list[Checkpoint] = []
    start = Checkpoint(RunTotals(every=1))
    left = simulate(setup, start=start, saved=saved.append, until=2)
    assert ([done.round for done in left.rounds], left.reason) == ([1, 2], "")
    rest = simulate(setup, start=saved[-1])
    assert left.rounds + rest.rounds == simulate(setup, start=start).rounds


@pytest.mark.parametrize(
    ("course", "topology"), [("fedavg", {"n": 4}), ("dpsgd", {"family": "ring", "n": 3})], ids=["server", "gossip"]
)
def test_of_a_pretrained_model_only_adapters_travel(course: str, topology: dict[str, object], tmp_path: Path) -> None:
    model = str(save_language_model(tmp_path / "model"))
    (tmp_path / "notes.csv").write_text("note,ward\n" + "to be or not to be,a\nthat is the question,b\n" * 20)
    config = {
        "course": {"name": course, "rounds": 3},
        "topology": topology,
        "data": {
            "source": str(tmp_path / "notes.csv"), "text": "note", "task": "language", "tokenizer": model, "window": 6
        },
        "model": {"name": "language-model", "parameters": {"pretrained": model, "rank": 1}},
        "train": {"optimizer": "AdamW", "lr": 0.02, "epochs": 3},
    }  # fmt: skip
    setup = prepare(from_mapping(config))
    outcome = simulate(setup)
    assert outcome.rounds[-1].metrics["loss"] < outcome.rounds[0].metrics["loss"]
    update, whole = 4 * outcome.params.numel(), 4 * sum(w.numel() for w in setup.model.module.parameters())
    sent = 3 * 6 * update  # in each round to three and back, or of each of three to two
    assert sent < outcome.bytes < sent + 50_000 < 3 * 6 * whole


def played(course: dict[str, object], profile: str, **tables: object) -> tuple[Outcome, Counter[str]]:
    """A small course in a ready-made world, on devices so slow that the world changes meanwhile; events by kind."""
    given = {
        "course": course,
        "world": {"profile": profile},
        "topology": {"n": 25},
        "data": {"subsample": 0.3},
        "partition": {"min_examples": 4},
        "model": {"name": "logistic"},
        "train": {"lr": 0.3, "batch_size": 8},
        "devices": {"examples_per_second": 0.1},
    }
    told: Counter[str] = Counter()
    setup = prepare(from_mapping(given | tables))
    return simulate(setup, told=lambda seconds, seat, event: told.update([type(event).__name__])), told


PHONES: dict[str, object] = {
    "name": "fedavg", "rounds": 12, "quorum": 0.5, "deadline_seconds": 300.0, "min_clients": 2, "evaluate": "both",
}  # fmt: skip
QUICKER = {"examples_per_second": 1.0}
CHURN = {"online_seconds": 300.0, "offline_seconds": 60.0}


@pytest.mark.parametrize("seed", range(3))
def test_federated_averaging_gets_on_with_phones_that_come_and_go(seed: int) -> None:
    outcome, told = played(PHONES, "phones", seed=seed)
    assert len(outcome.rounds) == 12 and outcome.reason == "all 12 rounds are done"
    assert told["UpdateMissing"] > 0 and told["PeerLost"] > 24
    participants = [done.participants for done in outcome.rounds]
    assert all(0 < count < 20 for count in participants) and len(set(participants)) > 1
    assert outcome.virtual_seconds < 12 * 900 + 3600


def test_sleeping_phones_come_and_go_too() -> None:
    course = PHONES | {"fraction": 0.02, "evaluate": "server"}
    bootstrap = {"scheme": "bootstrap", "examples_per_client": 10}
    outcome, told = played(course, "phones", topology={"n": 1501}, partition=bootstrap)
    assert len(outcome.rounds) == 12
    assert all(2 <= done.participants <= 20 for done in outcome.rounds), "of 30 that are called"
    assert told["PeerUnreached"] == 0, "only those are called who would wake"


@pytest.mark.parametrize(
    "course",
    [
        {"name": "hierarchical", "rounds": 5, "quorum": 0.5, "deadline_seconds": 120.0},
        {"name": "dpsgd", "rounds": 5, "deadline_seconds": 120.0},
        {"name": "dpsgd", "rounds": 5},
        {"name": "adpsgd", "rounds": 5},
    ],
    ids=lambda course: f"{course['name']}-{course.get('deadline_seconds', 0)}",
)
def test_every_course_gets_on_with_nodes_that_come_and_go(course: dict[str, object]) -> None:
    outcome, told = played(course, "hospitals", topology={"n": 8}, devices=QUICKER, availability=CHURN)
    assert len(outcome.rounds) == 5 and outcome.reason
    assert told["PeerLost"] > told["CourseEnded"]


def test_every_course_gets_on_with_links_that_break() -> None:
    """What is under way on them is lost, and they are dialled again."""
    network = {"loss_every_seconds": 200.0}
    for course in (PHONES | {"min_clients": 0}, {"name": "dpsgd", "rounds": 5, "deadline_seconds": 120.0}):
        outcome, told = played(course, "lan", topology={"n": 8}, devices=QUICKER, network=network)
        assert outcome.reason
        assert told["PeerLost"] > 20 and told["PeerJoined"] == told["PeerLost"]


def test_the_same_world_comes_about_from_the_same_seed_only() -> None:
    traces = [played(PHONES | {"rounds": 4}, "phones", seed=seed)[0].trace for seed in (1, 1, 2)]
    assert traces[0] == traces[1] != traces[2]


def test_a_file_says_who_is_there(tmp_path: Path) -> None:
    trace = tmp_path / "who.csv"
    trace.write_text("seat,seconds,online\n" + "".join(f"{seat},{100 * seat},0\n" for seat in range(2, 9)))
    course = PHONES | {"rounds": 18, "quorum": 1.0, "evaluate": "server"}
    outcome, told = played(course, "lan", topology={"n": 9}, devices=QUICKER, availability={"trace": str(trace)})
    counts = [done.participants for done in outcome.rounds]
    assert counts == sorted(counts, reverse=True) and counts[-1] == 1 and counts[0] >= 6
    assert told["MinimumLowered"] == 1, "no second client will ever come"


ADAPTIVE = [
    {"name": "fedavg"},
    {"name": "fedprox", "mu": 0.1},
    {"name": "fednova"},
    {"name": "scaffold"},
    {"name": "fedbuff", "goal": 2},
    {"name": "dpsgd"},
]


def uneven(course: dict[str, object], **tables: object) -> dict[str, object]:
    """A course on devices that are not equally fast."""
    family = "ring" if course["name"] == "dpsgd" else "star"
    return {
        "course": {"rounds": 2, **course}, "topology": {"n": 4, "family": family}, "data": {"subsample": 0.1},
        "devices": {"spread": 1.0, "examples_per_second": 100.0}, "seed": 3, **tables,
    }  # fmt: skip


@pytest.mark.parametrize("course", ADAPTIVE, ids=lambda course: str(course["name"]))
def test_slow_devices_do_what_they_get_through_in_the_time(course: dict[str, object]) -> None:
    seconds, train = 0.4, {"epochs": 3, "batch_size": 8}
    whole = prepare(from_mapping(uneven(course, train=train)))
    nodes, steps = {}, []
    for seat, shard in whole.shards.items():
        speed = Device(whole.config.devices, 3, seat, Backlog(CohortCompute())).examples_per_second
        full = Work.of(len(shard), whole.config.train).steps
        steps.append(min(full, max(1, int(seconds * speed / 8))))
        if 3 * len(shard) > seconds * speed:
            nodes[str(seat)] = {"train": {"steps": steps[-1]}}
    assert len(set(steps)) > 1 and len(nodes) > 1
    timed = simulate(prepare(from_mapping(uneven(course, train={**train, "within_seconds": seconds}))))
    told = simulate(prepare(from_mapping(uneven(course, train=train, nodes=nodes))))
    assert torch.equal(timed.params, told.params) and timed.virtual_seconds == told.virtual_seconds
    assert timed.virtual_seconds < simulate(whole).virtual_seconds


def test_seats_that_train_otherwise_do_so_over_links_too() -> None:
    nodes = {"1": {"train": {"steps": 1}}, "2-3": {"train": {"epochs": 2, "momentum": 0.5}}}
    setup, usual = (prepare(from_mapping(uneven({"name": "fednova"}, **more))) for more in ({"nodes": nodes}, {}))
    there = simulated(setup)
    assert there == in_memory(setup) != simulated(usual)
    assert there[0] == model_hash(simulate(setup).params)


@pytest.mark.parametrize("seed", sweep(range(3), [0]))
@pytest.mark.parametrize("name", ["dpsgd", "pushsum", "adpsgd", "swift", "epidemic", "relaysgd", "plexus"])
def test_gossip_comes_to_its_end_though_neighbours_are_hardly_ever_there_together(name: str, seed: int) -> None:
    """Each is online for 5 s in 45: some come when others have begun, or have ended and left."""
    family = {"relaysgd": "chain", "plexus": "full"}.get(name, "ring")
    config = from_mapping({
        "seed": seed,
        "course": {"name": name, "rounds": 6, "evaluate": "none"},
        "topology": {"family": family, "n": 6},
        "availability": {"online_seconds": 5.0, "offline_seconds": 40.0},
        "devices": {"examples_per_second": 5.0, "spread": 1.0},
        "model": {"name": "logistic"},
        "train": {"steps": 1},
        "partition": {"scheme": "bootstrap", "examples_per_client": 10},
    })  # fmt: skip
    ended: list[int] = []
    simulate(
        prepare(config), told=lambda _, seat, event: ended.append(seat) if isinstance(event, CourseEnded) else None
    )
    assert sorted(ended) == list(range(6))
