"""From a configuration to what runs."""

import asyncio
import importlib.util
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.building.model_notes import training_notes
from p2pfl.course.building.notes import attack_notes, compression_notes, data_notes, privacy_notes, topology_notes
from p2pfl.course.building.seats import build_topology
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, TopologySpec, from_mapping, with_topology
from p2pfl.errors import ConfigError
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.server import Server
from tests.matrix.places import in_memory, on_hosts, simulated

pytestmark = pytest.mark.slow
ON_DIGITS = """
fedavg hierarchical fedbuff fedasync fedprox scaffold feddyn fedopt fedavgm diloco fednova qfedavg fedswa entropysgd
fedex fedper lgfedavg ditto fedrep fedbabu perfedavg ifca fedem fedproto pfedme apfl local pooled dpsgd adpsgd
pushsum d2 led gradtrack qgm dfedavgm gossip-diloco epidemic gossip-learning pens swift relaysgd plexus
teleportation choco powergossip jwins deepsqueeze
"""
"""Algorithms that take the default data and model."""


def config(**tables: Any) -> Any:
    return with_topology(from_mapping({"course": {"name": "fedavg"}} | tables))


def test_every_seat_gets_its_roles_and_its_examples() -> None:
    setup = prepare(config(topology={"n": 5}))
    assert sorted(setup.shards) == [1, 2, 3, 4]
    assert sum(map(len, setup.shards.values())) == len(setup.dataset.train)
    assert isinstance(setup.roles(0, Inline())[0], Server)
    assert isinstance(setup.roles(1, Inline())[0], Trainer)
    assert setup.learner(0, Inline()).shard is None


def test_a_seat_trains_as_its_table_says() -> None:
    nodes = {"slow": {"train": {"epochs": 1, "lr": 0.5}}, "4": {"train": {"steps": 7}}}
    tables = {"train": {"epochs": 3}, "metrics": {"groups": {"slow": [1, 3]}}, "topology": {"n": 5}}
    setup = prepare(config(nodes=nodes, **tables))
    found = [setup.learner(seat, Inline()).train for seat in range(5)]
    assert [spec.epochs for spec in found] == [3, 1, 3, 1, 3]
    assert found[1] is found[3] and (found[1].lr, found[4].steps) == (0.5, 7)
    for wrong, sentence in [
        ({"0-2": {}}, "nodes.0-2 has seat 0, which holds no examples"),
        ({"5": {}}, "nodes.5 has seat 5, which holds no examples"),
        ({"2": {"train": {"tier": "fused"}}}, "train.tier is fused, but no linear layer is large"),
        ({"2": {"train": {"optimizer": "Adamw"}}}, "Adamw"),
    ]:
        with pytest.raises(ConfigError, match=sentence):
            prepare(config(nodes=wrong, topology={"n": 5}))


@pytest.mark.parametrize(("course", "evaluate"), [("fedavg", "server"), ("fedbuff", "none"), ("dpsgd", "none")])
def test_figures_of_clients_that_do_not_evaluate_are_refused(course: str, evaluate: str) -> None:
    """They would be missing from the report without a word."""
    tables = {"metrics": {"clients": ["fairness"]}, "topology": {"n": 5}}
    with pytest.raises(ConfigError, match=f"course.evaluate is '{evaluate}', and metrics.clients is"):
        prepare(config(course={"name": course, "evaluate": evaluate}, **tables))
    prepare(config(course={"name": course, "evaluate": "clients"}, **tables))


def test_equal_configurations_give_equal_parts() -> None:
    first, second = prepare(config(seed=3)), prepare(config(seed=3))
    assert torch.equal(first.model.initial, second.model.initial)
    assert all(torch.equal(first.shards[seat].indices, second.shards[seat].indices) for seat in first.shards)
    assert not torch.equal(first.model.initial, prepare(config(seed=4)).model.initial)


def test_a_holdout_is_kept_from_training() -> None:
    learner = prepare(config(partition={"holdout": 0.25})).learner(1, Inline())
    assert learner.shard is not None
    assert learner.validation is not None
    assert not set(learner.shard.indices.tolist()) & set(learner.validation.indices.tolist())


def test_a_consistent_partition_deals_the_test_part_too() -> None:
    setup = prepare(config(partition={"scheme": "classes", "consistent": True, "holdout": 0.25}))
    assert sorted(setup.tests) == sorted(setup.shards)
    assert sum(map(len, setup.tests.values())) == len(setup.dataset.test)
    learner, y = setup.learner(1, Inline()), setup.dataset.y
    parts = (learner.shard, learner.validation, learner.own_test)
    classes = [set(y[part.indices].tolist()) for part in parts if part is not None]
    assert classes == [classes[0]] * 3, "the same two classes"
    assert setup.learner(0, Inline()).own_test is None
    assert not prepare(config()).tests
    with pytest.raises(ConfigError, match=r"partition.consistent does not work with scheme bootstrap"):
        config(partition={"scheme": "bootstrap", "consistent": True})


def test_models_lie_openly_where_clients_only_train() -> None:
    """As names, shapes and strides, for clients without torch."""
    plain = {name for name in ON_DIGITS.split() if prepare(config(course={"name": name})).plain_layout}
    assert plain == {"fedavg", "fedopt", "fedavgm", "fedswa", "fedasync", "diloco"}
    assert prepare(config()).plain_layout == prepare(config()).model.layout.schema
    assert not prepare(config(course={"name": "fedavg", "coordinator": "elect"})).plain_layout
    assert not prepare(config(compress={"down": {"values": "float16"}})).plain_layout


def sites(folder: Path) -> dict[str, Any]:
    """Tables of a course with a file of its own for each of two seats."""
    for seat in (1, 2):
        rows = "\n".join(f"{n % 2},{n},{seat}" for n in range(10 * seat))
        (folder / f"site-{seat}.csv").write_text(f"label,a,b\n{rows}\n")
    data = {"source": str(folder / "site-{seat}.csv"), "labels": ["0", "1"]}
    return {"data": data, "partition": {"scheme": "own"}, "model": {"name": "logistic"}, "topology": {"n": 3}}


GRAPH = {"data": {"source": "polblogs"}, "topology": {"n": 4}, "model": {"name": "logistic"}}


def test_nodes_of_a_graph_are_with_one_client_each() -> None:
    setup = prepare(config(partition={"scheme": "community", "consistent": True}, **GRAPH))
    shards = [*setup.shards.values(), *setup.tests.values()]
    assert sorted(torch.cat([shard.indices for shard in shards]).tolist()) == list(range(1222))
    (note,) = data_notes(setup)
    assert "of the edges are between clients, and lost to both" in note
    assert data_notes(prepare(config())) == []


@pytest.mark.parametrize("partition", [{"scheme": "community"}, {"edges": "sums"}])
def test_a_graph_is_learned_alike_in_a_simulation_and_over_links(partition: dict[str, str]) -> None:
    course = {"name": "fedavg", "rounds": 3}
    first, second = (prepare(config(course=course, partition=partition, **GRAPH)) for _ in range(2))
    found = simulated(first)
    assert all(found) and in_memory(second) == found


@pytest.mark.sockets
async def test_hosts_take_a_graph_apart_alike(tmp_path: Path) -> None:
    setup = prepare(config(course={"name": "fedavg", "rounds": 3}, partition={"scheme": "community"}, **GRAPH))
    found = await on_hosts(setup, tmp_path)
    assert found == await asyncio.to_thread(simulated, setup)  # which has a loop of its own


def test_sums_of_features_do_not_go_with_noise() -> None:
    noisy = {"privacy": {"mode": "cdp", "noise_multiplier": 1.0}, "course": {"name": "fedavg", "weights": "equal"}}
    prepare(config(**noisy, **GRAPH))
    with pytest.raises(ConfigError, match=r"partition.edges is 'sums', and \[privacy\] is given"):
        prepare(config(**noisy, partition={"edges": "sums"}, **GRAPH))


def test_a_host_with_a_graph_of_its_own_propagates_all_of_it(tmp_path: Path) -> None:
    edges = np.array([[0, 2, 4], [1, 3, 5]])
    np.savez(tmp_path / "1.npz", x=np.eye(6), y=np.arange(6) % 2, edges=edges)
    tables = {"data": {"source": f"{tmp_path}/{{seat}}.npz", "hops": 1}, "partition": {"scheme": "own"}}
    setup = prepare(config(topology={"n": 2}, **tables), seat=1)
    assert setup.dataset.x[0].tolist() == pytest.approx([0.5, 0.5, 0, 0, 0, 0])
    assert data_notes(setup) == []


def test_own_files_are_read_by_seat(tmp_path: Path) -> None:
    tables = sites(tmp_path)
    setup = prepare(config(**tables))
    assert {seat: len(shard) for seat, shard in setup.shards.items()} == {1: 8, 2: 16}
    assert list(prepare(config(**tables), seat=2).shards) == [2]


def test_seats_may_attack_and_all_others_learn_as_ever() -> None:
    attack = {"name": "sign-flip", "seats": [2]}
    setup = prepare(config(attack=attack))
    kinds = [type(setup.learner(seat, Inline())).__name__ for seat in range(4)]
    assert kinds == ["Learner", "Learner", "Attacker", "Learner"]
    assert not setup.plain_layout, "a client without torch would not attack"
    assert attack_notes(setup.config) == ["seat 2 attacks with sign-flip of strength 10"]
    assert prepare(config()).adversary is None and not attack_notes(config())
    with pytest.raises(ConfigError, match=r"attack.seats has seat 0, which holds no examples"):
        prepare(config(attack=attack | {"seats": [0]}))


def test_a_host_attacks_with_what_it_has(tmp_path: Path) -> None:
    tables = sites(tmp_path)
    attack = {"name": "ipm", "seats": [2], "knowledge": "all"}
    assert prepare(config(attack=attack, **tables)).adversary, "a simulation has all files"
    prepare(config(attack=attack, **tables), seat=1)
    prepare(config(attack=attack | {"knowledge": "own"}, **tables), seat=2)
    with pytest.raises(ConfigError, match=r"this host does not have the examples of seat 1; choose an attack that"):
        prepare(config(attack=attack, **tables), seat=2)


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("course", "spec", "words"),
    [
        ("fedavg", TopologySpec(family="ring", n=4), "as in a star"),
        ("hierarchical", TopologySpec(family="ring", n=4), "tree"),
        ("adpsgd", TopologySpec(family="exponential", n=8), "both ways"),
        ("dpsgd", TopologySpec(family="rng", n=8), "ring"),
        ("dpsgd", TopologySpec(family="torus", n=16, parameters={"row": 4}), "rows"),
        ("dpsgd", TopologySpec("mine.toml", 'family = "ring"\nn = 4', n=5), "topology.n is 5, .* has 4 seats"),
    ],
)
def test_a_course_says_what_it_cannot_run_on(course: str, spec: TopologySpec, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        build_topology(Config(ALGORITHMS[course].settings(), topology=spec))


class Tiny(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(nn.Flatten(), nn.LayerNorm(64), nn.Linear(64, 10))


@pytest.mark.parametrize(
    ("model", "seats", "notes"),
    [(f"{__file__}:Tiny", 11, 1), (f"{__file__}:Tiny", 10, 0), ("logistic", 11, 0), ("cnn", 11, 0)],
)
def test_what_would_be_faster_is_told_for_many_clients_of_small_models(model: str, seats: int, notes: int) -> None:
    hidden = {"hidden": [8]} if model == "cnn" else {}  # else it is fused
    found = training_notes(prepare(config(model={"name": model, **hidden}, topology={"n": seats})))
    assert len(found) == notes
    assert all("--train.tier functional" in note for note in found)
    unequal = config(model={"name": model, **hidden}, topology={"n": seats}, partition={"scheme": "lognormal"})
    assert not training_notes(prepare(unequal))


def test_parties_hold_their_own_columns_and_parts() -> None:
    """A host of one seat has no others' columns, and is told of what would make encryption faster."""
    pytest.importorskip("sklearn", reason="pip install scikit-learn")
    given = {"topology": {"n": 3}, "data": {"source": "breast-cancer"}, "partition": {"scheme": "columns"}}
    setup, host = (prepare(config(course={"name": "vertical-logistic"}, **given), seat) for seat in (None, 2))
    assert [*setup.shards] == [*setup.parts] == [0, 1, 2] and [*host.shards] == [*host.parts] == [2]
    assert host.dataset.features == setup.shards[2].dataset.features and len(host.dataset.features) == 10
    assert host.learner(2, Inline()).model is host.parts[2] is host.model
    assert setup.layout.shapes["2.1.weight"] == (1, 10) and setup.layout.numel == 33
    assert len(training_notes(setup)) == (importlib.util.find_spec("gmpy2") is None)


def test_a_file_is_taken_by_name_and_travels_as_text() -> None:
    found = config(topology={"file": "three-hospitals"})
    assert "hospital-north" in found.topology.text
    assert prepare(found).topology.n == 4


def test_notes_are_for_topology_files() -> None:
    assert topology_notes(config()) == []
    slow = with_topology(from_mapping({"course": {"name": "dpsgd", "rounds": 3}, "topology": {"file": "ring-16"}}))
    assert any("133 rounds" in note for note in topology_notes(slow))


@pytest.mark.parametrize("kind", ["secagg", "secagg+consistency", "additive", "threshold"])
def test_a_note_says_that_sums_of_different_clients_need_consent(kind: str) -> None:
    def notes(privacy: str = kind, mode: str = "plain", **course: float) -> list[str]:
        noise = {} if mode == "plain" else {"mode": mode, "epsilon": 2.0}
        return privacy_notes(
            from_mapping({"course": {"name": "fedavg", "privacy": privacy, **course}, "privacy": noise}, check=False)
        )

    assert not notes()
    for setting in ("fraction", "quorum"):
        (note,) = notes(**{setting: 0.8})
        assert f"course.{setting}" in note and note.endswith("--may-be-left-out")
    assert "own course file" in notes(mode="ddp", fraction=0.5)[-1]
    assert not any("course.fraction" in note for note in notes("plain", fraction=0.5))


@pytest.mark.parametrize(
    ("course", "privacy", "notes"),
    [({}, {}, 1), ({"privacy": "secagg"}, {}, 0), ({}, {"mode": "ldp", "epsilon": 2.0}, 0)],
)
def test_who_hides_nothing_is_told_so(course: dict[str, str], privacy: dict[str, Any], notes: int) -> None:
    found = privacy_notes(
        from_mapping({"course": {"name": "fedavg", "weights": "equal", **course}, "privacy": privacy})
    )
    assert len(found) == notes
    assert all("can infer training data" in note for note in found)
    assert len(privacy_notes(from_mapping({"course": {"name": "dpsgd"}}))) == 1


def test_algorithms_for_compressed_messages_say_when_nothing_is_compressed() -> None:
    def notes(name: str, **up: object) -> list[str]:
        return compression_notes(from_mapping({"course": {"name": name}, "compress": {"up": up}}))

    for name in ("choco", "deepsqueeze"):
        (note,) = notes(name)
        assert note.startswith(f"compress.up is not set, so {name} sends as much as dpsgd")
        assert not notes(name, values="uniform")
    assert not notes("fedavg")


@pytest.mark.parametrize(("rounds", "is_too_short"), [(30, True), (300, False)])
@pytest.mark.parametrize("feedback", [True, False])
def test_a_note_says_when_a_run_is_too_short_for_random_k(rounds: int, is_too_short: bool, feedback: bool) -> None:
    up = {"select": "random-k", "fraction": 0.01, "feedback": feedback}
    config = from_mapping({"course": {"name": "fedavg", "rounds": rounds}, "compress": {"up": up}})
    assert ["compress.up.fraction" in note for note in compression_notes(config)] == [True] * is_too_short
