"""The compatibility table: it refuses what does not work, and what it lets through can be played."""

import os
import random
from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any

import pytest

from p2pfl.aggregators.spec import RobustSpec
from p2pfl.algorithms.server.scaffold import SCAFFOLD, _rule
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import check_config, from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.rounds.algorithm import Algorithm, SeatContext, Traits
from p2pfl.rounds.assembly import assemble
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.compatibility import TABLE
from p2pfl.rounds.idle_table import MISLEADING
from tests.matrix.table import tables_of
from tests.reference.compatibility import compatibility_table

Tables = Mapping[str, Mapping[str, Any]]

NOISE = {"noise_multiplier": 1.0}
EQUAL = {"weights": "equal"}
FEATURES: Mapping[str, Tables] = {
    "course.diagnose": {"course": {"diagnose": True}},
    "course.signed": {"course": {"signed": True}},
    "course.coordinator": {"course": {"coordinator": "elect"}},
    "course.finetune_epochs": {"course": {"finetune_epochs": 1, "evaluate": "clients"}},
    "course.unseen": {"course": {"unseen": 0.3, "evaluate": "clients"}},
    "course.sampler": {"course": {"sampler": "oort"}},
    "course.keep": {"course": {"keep": "best"}},
    "course.private": {"course": {"private": ["1.bias"], "evaluate": "clients"}},
    "course.missing": {"course": {"missing": "renormalise"}},
    "course.privacy = secagg": {"course": {"privacy": "secagg"}},
    "course.privacy = secagg+consistency": {"course": {"privacy": "secagg+consistency"}},
    "course.privacy = additive": {"course": {"privacy": "additive"}},
    "course.privacy = threshold": {"course": {"privacy": "threshold"}},
    "course.privacy = secagg-hood": {"course": {"privacy": "secagg-hood"}, "topology": {"family": "full"}},
    "course.robust": {"course": {"robust": {"rule": "median", "byzantine": 0}}, "topology": {"family": "full"}},
    "privacy.mode = cdp": {"privacy": {"mode": "cdp", **NOISE}, "course": EQUAL},
    "privacy.mode = ldp": {"privacy": {"mode": "ldp", **NOISE}, "course": EQUAL},
    "privacy.mode = ddp": {"privacy": {"mode": "ddp", **NOISE}, "course": {**EQUAL, "privacy": "secagg"}},
    "privacy.mode = decor": {"privacy": {"mode": "decor", **NOISE}, "topology": {"family": "ring"}},
    "compress.up": {"compress": {"up": {"values": "qsgd"}}},
    "compress.down": {"compress": {"down": {"values": "qsgd"}}},
    "compress.up.memory": {"compress": {"up": {"values": "sign", "memory": "ef21"}}},
    "metrics.clients": {"metrics": {"clients": ["fairness"]}, "course": {"evaluate": "clients"}},
    "train.momentum": {"train": {"momentum": 0.5}},
    "train.optimizer": {"train": {"optimizer": "Adam"}},
    "train.proximal": {"train": {"proximal": 0.1}},
    "train.within_seconds": {"train": {"within_seconds": 1.0}},
    "partition.holdout": {"partition": {"holdout": 0.2}},
    "partition.scheme": {"partition": {"scheme": "columns"}},
}
"""Options by their field, each with what it needs beside."""


def with_feature(name: str, feature: str) -> dict[str, Any] | None:
    """The tables of a small course of one round with this option. None: the algorithm does not have the option."""
    known = {each.name for each in fields(ALGORITHMS[name].settings)}
    asked = FEATURES[feature]
    if feature.startswith("course.") and feature.split()[0].removeprefix("course.") not in known:
        return None
    tables = tables_of(name, rounds=1)
    for table, values in asked.items():
        fits = {field: value for field, value in values.items() if table != "course" or field in known}
        if table == "topology" and tables["topology"]["family"] in ("star", "hierarchy"):
            continue
        tables[table] = {**tables.get(table, {}), **fits}
    return {"seed": 3, **tables}


def is_refused(name: str, feature: str) -> bool:
    """Whether the table refuses the pair. If not, the course is played, which must not raise anything."""
    tables = with_feature(name, feature)
    if tables is None:
        return True
    try:
        config = from_mapping(tables)
    except ConfigError:
        return True
    assert simulate(prepare(config)).params.isfinite().all()
    return False


PAIRS = [(name, feature) for name in ALGORITHMS for feature in FEATURES if ALGORITHMS[name].has_model]
SAMPLE = PAIRS if os.environ.get("P2PFL_ALL_PAIRS") else random.Random(24).sample(PAIRS, 40)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "feature"), SAMPLE)
def test_an_option_is_refused_when_it_is_read_or_it_works(name: str, feature: str) -> None:
    """Set P2PFL_ALL_PAIRS for all pairs of an algorithm and an option: they take two minutes."""
    is_refused(name, feature)


def test_some_pairs_are_refused_and_some_are_played() -> None:
    assert is_refused("scaffold", "privacy.mode = cdp")
    assert not is_refused("fedavg", "privacy.mode = cdp")


def lines(**tables: Any) -> list[str]:
    """The message about a course with mistakes."""
    with pytest.raises(ConfigError) as refusal:
        from_mapping(tables)
    return str(refusal.value).splitlines()


def test_all_mistakes_are_told_together() -> None:
    found = lines(
        course={"name": "fedavg", "quorum": 1.4, "rounds": 0, "diagnose": True, "evaluate": "clients"},
        train={"lrr": 0.1, "lr": "high"},
        privacy={"mode": "cdp", "noise_multiplier": 1.0},
        models={},
    )
    starts = ["course.rounds is 0", "course.quorum is 1.4", "train.lrr is not known", "train.lr: expected", "models is"]
    starts += [
        "privacy.mode is 'cdp', and course.diagnose",
        "course.evaluate is 'clients'",
    ]
    assert len(found) == len(starts)
    assert all(line.startswith(start) for line, start in zip(found, starts, strict=True)), found


def test_a_mistake_in_a_value_is_not_told_again_as_a_conflict() -> None:
    [line] = lines(course={"name": "fedavg", "weights": "equl"}, privacy={"mode": "cdp", "noise_multiplier": 1.0})
    assert line.startswith("course.weights is 'equl'")


@pytest.mark.parametrize(
    ("course", "fields_named"),
    [
        ({"name": "fedavg", "best_by": "client_loss"}, ["course.evaluate", "course.best_by"]),
        ({"name": "fedavg", "target": 0.5}, ["course.best_by", "course.target"]),
        ({"name": "fedavg", "unseen": 0.2}, ["course.evaluate", "course.unseen"]),
        ({"name": "hierarchical", "coordinator": "elect"}, ["course.coordinator"]),
        ({"name": "fedavg", "privacy": "secagg", "robust": {"rule": "median"}}, ["course.robust.groups"]),
        ({"name": "fedavg", "robust": {"rule": "median", "groups": 3}}, ["course.privacy", "course.robust.groups"]),
        ({"name": "hierarchical", "unseen": 0.2, "evaluate": "both"}, ["course.unseen", "'hierarchical'"]),
        ({"name": "fedem", "keep": "best"}, ["course.keep", "'fedem'"]),
        ({"name": "fedopt", "private": ["1.bias"]}, ["course.evaluate", "course.private"]),
        ({"name": "fedbuff", "quorum": 0.5}, ["course.quorum", "'fedbuff'"]),
        ({"name": "dpsgd", "diagnose": True, "private": ["1.bias"]}, ["course.private", "course.diagnose"]),
        ({"name": "dpsgd", "privacy": "secagg-hood", "signed": True}, ["course.signed", "course.privacy"]),
    ],
)
def test_a_conflict_names_both_fields(course: dict[str, Any], fields_named: list[str]) -> None:
    [line] = lines(course=course)
    assert all(field in line for field in fields_named)


def test_a_run_that_makes_checkpoints_keeps_its_coordinator() -> None:
    config = from_mapping({"course": {"name": "fedavg", "coordinator": "elect"}})
    check_config(config)
    with pytest.raises(ConfigError, match=r"--checkpoint-every is given, and course\.coordinator is 'elect'"):
        check_config(config, checkpoints=True)


STAR = [name for name, each in ALGORITHMS.items() if each.family == "star" and not (each.party_model or each.of_tables)]


@pytest.mark.slow
@pytest.mark.parametrize("name", STAR)
def test_algorithms_send_what_they_declare(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[tuple[Traits | None, Traits]] = []

    def compare(place: SeatContext, algorithm: Algorithm, traits: Traits) -> None:
        seen.append((algorithm.traits, traits))

    monkeypatch.setattr(assemble, "check_seat", compare)
    prepare(from_mapping(tables_of(name)))
    [(declared, found)] = seen
    assert declared == found


def test_an_algorithm_without_a_declaration_is_refused_once_its_updates_are_known() -> None:
    """Programs of the first release do not declare what their algorithms send."""
    setup = prepare(from_mapping(tables_of("scaffold")))
    undeclared = server_algorithm("mine", SCAFFOLD.settings, _rule, remembers=True)
    place = replace(setup.context(0, Inline()), settings=replace(setup.config.course, robust=RobustSpec(rule="median")))
    with pytest.raises(ConfigError, match=r"course\.robust.* its clients send more than a model"):
        undeclared.play(place)


def test_the_table_for_the_pages_has_all_requirements() -> None:
    rows = compatibility_table(ALGORITHMS.values()).splitlines()[2:]
    assert len(rows) == len(TABLE + MISLEADING) + sum(
        len(each.traits.requires) for each in ALGORITHMS.values() if each.traits
    )
    assert all(row.count(" | ") == 2 and "|  |" not in row for row in rows)
    assert "| `course.unseen` | `course.evaluate`: `clients` or `both` | unseen clients are only evaluated |" in rows
