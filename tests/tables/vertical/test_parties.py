"""Parties find the rows that they have in common, go on without who is lost, and take it back."""

import csv
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pytest

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, CourseError, RemoteProtocolError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import Event, RoundEnded, UpdateMissing
from p2pfl.node.node import Node
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.register import Register
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sim.world import World
from p2pfl.tables.vertical import comparison, parties
from p2pfl.tables.vertical.comparison import Unshuffled, array_of, tensor_of
from p2pfl.tables.vertical.matching import CategoriesRare, IdsDiffer, IdsEncrypted, RowsMatched
from p2pfl.tables.vertical.parties import ActiveParty, row_names
from tests.matrix.places import in_memory, simulated
from tests.matrix.table import prepared

pytestmark = pytest.mark.slow

pytest.importorskip("sklearn", reason="pip install scikit-learn")
COURSE = {"name": "vertical-logistic", "key_bits": 256, "insecure_keys": True, "min_rows": 0, "rows_per_column": 0}


def written(folder: Path, parties: int, have: list[list[int]]) -> None:
    """Ten columns each of some patients in a file of each party, in any order, and the diagnosis in the first."""
    table = load_dataset(DataSpec("breast-cancer"))
    for seat in range(parties):
        rows, places = Random(seat).sample(have[seat], len(have[seat])), range(30)[10 * (seat % 3) :][:10]
        with (folder / f"party-{seat}.csv").open("w", newline="") as file:
            writer = csv.writer(file)
            writer.writerow(["patient", *(table.features[place] for place in places), *["diagnosis"] * (not seat)])
            for row in rows:
                said = [table.classes[int(table.y[row])]] * (not seat)
                writer.writerow([f"patient {row}", *table.x[row, places[0] : places[-1] + 1].tolist(), *said])


def of_files(folder: Path, parties: int, **course: Any) -> Setup:
    data = {"source": str(folder / "party-{seat}.csv"), "label": "diagnosis", "group": "patient", "standardise": True}
    tables = {"data": data, "topology": {"n": parties}, "partition": {"scheme": "columns"}}
    return prepare(from_mapping({"course": COURSE | course, **tables}))


def test_files_in_any_order_are_matched_by_their_ids(tmp_path: Path) -> None:
    have = [list(range(150)), list(range(20, 180)), [*range(10, 140), *range(300, 340)]]
    written(tmp_path, 3, have)
    setup = of_files(tmp_path, 3, rounds=4)
    played: dict[int, Any] = {}
    world = World(3, lambda seat, compute: played.setdefault(seat, setup.roles(seat, compute)), Inline())
    told: list[Event] = []
    run_virtual(world.run(lambda seconds, seat, event: told.append(event)))
    common, shown = set(range(20, 140)), []
    for seat in range(3):
        (party,) = played[seat]
        names = [party.table.group_names[party.table.groups[row]] for row in party.rows]
        shown.append(names)
    assert shown[0] == shown[1] == shown[2] and set(shown[0]) == {f"patient {row}" for row in common}
    last = [event for event in told if isinstance(event, RoundEnded)][-1]
    assert last.round == 4 and last.participants == 3 and last.metrics["auc"] > 0.9


def test_ids_that_differ_only_in_form_are_counted(tmp_path: Path) -> None:
    """One party has opened its table in a program that takes ids for numbers."""
    rng, told = Random(0), list[Event]()
    rows = [(number, rng.gauss(0, 1)) for number in range(1, 201)]
    first = [f"{number:03},{value + rng.gauss(0, 1)},{int(value > 0)}" for number, value in rows]
    (tmp_path / "party-0.csv").write_text("\n".join(["patient,a,diagnosis", *first]))
    (tmp_path / "party-1.csv").write_text("\n".join(["patient,b", *(f"{number},{value}" for number, value in rows)]))
    simulate(of_files(tmp_path, 2, rounds=1), told=lambda seconds, seat, event: told.append(event))
    guest, host = (str(event) for event in told if isinstance(event, RowsMatched))
    assert guest == "rows matched: 101 of 200 are in all tables (101 of 200 of seat 1)"
    assert host == "rows matched: 101 of 200 are in all tables"
    (differ,) = (event for event in told if isinstance(event, IdsDiffer))
    assert str(differ).startswith("99 more rows match if ids are written alike; ")


def test_a_column_that_singles_out_common_rows_is_named_to_its_owner_only(tmp_path: Path) -> None:
    """It is fine for the whole table of the host, of which the course has a part."""
    lines = [f"{number},{number % 7 / 7},{number % 2}" for number in range(200)]
    (tmp_path / "party-0.csv").write_text("\n".join(["patient,a,diagnosis", *lines]))
    lines = [f"{number},{int(number % 100 == 99 or number > 250)}" for number in range(300)]
    (tmp_path / "party-1.csv").write_text("\n".join(["patient,secret", *lines]))
    told: list[tuple[int, Event]] = []
    with pytest.raises(CourseError, match=r"without all parties: seat 1: a column there singles out too few") as error:
        simulate(of_files(tmp_path, 2, min_rows=10), told=lambda seconds, seat, event: told.append((seat, event)))
    assert "secret" not in str(error.value)
    assert {seat for seat, event in told if "'secret'" in str(event)} == {1}


def test_too_few_common_rows_end_the_course(tmp_path: Path) -> None:
    written(tmp_path, 2, [list(range(50)), list(range(49, 90))])
    with pytest.raises(CourseError, match="the parties have 1 rows in common"):
        simulate(of_files(tmp_path, 2))


def seen_in_matching(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[Any]]:
    """The results of seat 0's look-ups in the tables of shares, the places that it learns, and the secret orders."""
    seen: dict[str, list[Any]] = {"shares": [], "places": [], "orders": []}
    look_up, places_in = comparison.look_up, parties.places_in

    def looked_up(*given: Any) -> Any:
        seen["shares"].append(look_up(*given))
        return seen["shares"][-1]

    async def placed(*given: Any) -> Any:
        seen["places"].append((found := await places_in(*given))[0])
        return found

    monkeypatch.setattr(comparison, "look_up", looked_up)
    monkeypatch.setattr(parties, "places_in", placed)
    monkeypatch.setattr(comparison, "Unshuffled", lambda order: seen["orders"].append(order) or Unshuffled(order))
    return seen


def test_seat_0_learns_only_the_rows_that_all_parties_have(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written(tmp_path, 4, [list(range(150)), list(range(100)), list(range(40, 150)), list(range(20, 120))])
    seen = seen_in_matching(monkeypatch)
    simulate(of_files(tmp_path, 4, rounds=1))
    shares = np.array(seen["shares"][:3])
    assert (np.bitwise_xor.reduce(shares) == 0).sum() == 60
    assert len({0, *shares.ravel().tolist()}) == 1 + shares.size, "no share is 0, and no two parties' cancel out"
    assert [(len(each), each.min() >= 0) for each in seen["places"]] == [(60, True)] * 3


@pytest.mark.parametrize("n", [2, 3])
def test_seat_0_learns_none_of_fewer_than_min_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, n: int) -> None:
    have = [list(range(100)), list(range(91, 200)), list(range(150))]
    written(tmp_path, n, have)
    seen = seen_in_matching(monkeypatch)
    with pytest.raises(CourseError, match=r"9 rows in common.*course\.min_rows"):
        simulate(of_files(tmp_path, n, min_rows=10, rows_per_column=30))
    assert not seen["orders"] and not seen["places"]
    hits = np.flatnonzero(np.bitwise_xor.reduce(seen["shares"][: n - 1]) == 0)
    assert len(hits) == 9 and len({Random(0).sample(have[0], 100)[at] for at in hits} & set(have[1])) < 5


def test_a_party_that_declines_the_common_key_is_not_matched_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    written(tmp_path, 3, [list(range(150)), list(range(100)), list(range(40, 150))])
    setup = of_files(tmp_path, 3, rounds=1)
    roles = {seat: setup.roles(seat, Inline()) for seat in range(3)}
    (party,) = roles[2]
    party.__class__ = type("Declining", (type(party),), dict.fromkeys(("add_to_key", "intersect", "unshuffle")))
    monkeypatch.setattr(comparison, "compare", lambda *_, **__: pytest.fail("ids were encrypted for a party"))
    with pytest.raises(CourseError, match="its columns are needed"):
        run_virtual(World(3, lambda seat, _: roles[seat], Inline()).run(lambda seconds, seat, event: None))
    assert not any(len(each.rows) for (each,) in roles.values())


def test_the_order_of_the_rows_does_not_show_that_of_a_file_sorted_by_its_labels(tmp_path: Path) -> None:
    written(tmp_path, 2, [list(range(200))] * 2)
    head, *lines = (tmp_path / "party-0.csv").read_text().splitlines()
    (tmp_path / "party-0.csv").write_text("\n".join([head, *sorted(lines, key=lambda line: line.split(",")[-1])]))
    setup = of_files(tmp_path, 2, rounds=1)
    roles = {seat: setup.roles(seat, Inline()) for seat in range(2)}
    run_virtual(World(2, lambda seat, _: roles[seat], Inline()).run(lambda seconds, seat, event: None))
    (passive,) = roles[1]
    seen = [row_names(passive.table)[row] for row in passive.rows[: passive.training]]
    assert len(seen) == 160 and seen == sorted(seen)


def test_what_does_not_go_into_a_message_is_told_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parties, "_MAX_BYTES", 64 * 80)
    with pytest.raises(CourseError, match=r"91 rows .*; set course.rows to 80 or"):
        simulate(prepared("vertical-logistic", rounds=1))
    assert simulate(prepared("vertical-logistic", rounds=1, rows=80)).rounds


def test_a_host_that_is_lost_keeps_its_part_of_the_model() -> None:
    data = {"source": "breast-cancer", "subsample": 0.2, "standardise": True}
    tables = {"data": data, "topology": {"n": 3}, "partition": {"scheme": "columns"}}
    setup = prepare(from_mapping({"course": COURSE | {"rounds": 6, "rejoin_seconds": 0.2}, **tables}))
    world = World(3, setup.roles, Inline(), mortal=True)
    rounds: list[RoundEnded] = []
    missing: list[UpdateMissing] = []

    def observe(seconds: float, seat: int, event: Event) -> None:
        if isinstance(event, UpdateMissing):
            missing.append(event)
        if isinstance(event, RoundEnded):
            rounds.append(event)
            if event.round == 2:
                world.kill(2, for_good=True)

    run_virtual(world.run(observe))
    assert [event.participants for event in rounds] == [3, 3, 2, 2, 2, 2] and len(missing) == 1
    losses = [event.metrics["train_loss"] for event in rounds]
    assert losses == sorted(losses, reverse=True)
    (guest,) = world.seats[0].roles
    assert isinstance(guest, ActiveParty) and guest.present == {1}


@pytest.mark.parametrize("name", ["vertical-logistic", "vertical-boost"])
def test_a_simulation_and_links_give_the_same_bytes(name: str) -> None:
    expected = simulated(prepared(name, rounds=3))
    assert len(set(expected)) == 3
    assert in_memory(prepared(name, rounds=3)) == expected
    assert in_memory(prepared(name, rounds=3), pause=1) == expected


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["vertical-logistic", "vertical-boost"])
async def test_a_guest_that_comes_back_when_all_hosts_are_through_comes_to_its_end(name: str) -> None:
    """It was killed after its last commit, and has nobody to tell of it."""
    setup = prepared(name, rounds=2, rejoin_seconds=0.1)
    roles = {seat: setup.roles(seat, Inline()) for seat in range(3)}
    await World(3, lambda seat, compute: roles[seat], Inline()).run(lambda seconds, seat, event: None)
    (before,), (again,) = roles[0], setup.roles(0, Inline())
    again.resume(before.state())
    members = Register(3).membership(0)
    transport = MemoryNetwork().transport(members.own.id, signer=SimulatedSigner(members.own.id, "again"))
    async with Node(again, transport=transport, members=members) as node:
        await node.run()
    assert again.params.equal(before.params) and again.round == 2


@pytest.mark.smoke
def test_arrays_travel_as_they_are() -> None:
    for array in (np.arange(6.0).reshape(3, 2), np.arange(4), np.zeros((2, 0), np.uint8)):
        found = array_of(tensor_of(array), array.dtype.type, rows=len(array))
        assert found.dtype == array.dtype and np.array_equal(found, array)
    sent = tensor_of(np.array([1.0, np.nan]))
    for kind, name, rows in ((np.float64, "values", 2), (np.int64, "values", 2), (np.float64, "other", 2)):
        with pytest.raises(RemoteProtocolError):
            array_of(sent, kind, name, rows)
    with pytest.raises(RemoteProtocolError, match="with 5 rows"):
        array_of(tensor_of(np.arange(4)), np.int64, rows=5)


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"partition": {"scheme": "iid"}}, "partition.scheme is 'iid', and course.name is 'vertical-logistic'"),
        ({"course": {"name": "fedavg"}}, "partition.scheme is 'columns', which fedavg does not support"),
        ({"train": {"lr": 0.5}}, r"it has a model and a training of its own.*; leave out \[train\]"),
        ({"nodes": {"1": {"train": {"lr": 0.5}}}}, r"leave out \[nodes\]"),
        ({"metrics": {"clients": ["mean"]}}, "leave out metrics.clients"),
        ({"data": {"source": "{seat}.npz", "group": "id"}}, "data.group can only match rows of tables"),
        ({"model": {"name": "cnn"}}, r"leave out \[model\]"),
        (
            {"partition": {"scheme": "columns", "holdout": 0.2}},
            "partition.holdout is 0.2, and partition.scheme is 'columns'",
        ),
        ({"data": {"source": "a.csv", "group": "id"}}, "every party has a file; write {seat} in data.source"),
        ({"topology": {"family": "ring", "n": 4}}, "seat 0, which has the labels, must be linked to every other seat"),
    ],
)
def test_what_does_not_go_with_columns(tables: dict[str, Any], words: str) -> None:
    given = {"course": COURSE, "partition": {"scheme": "columns"}, "data": {"source": "breast-cancer"}, **tables}
    with pytest.raises(ConfigError, match=words):
        prepare(from_mapping(given))


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["vertical-logistic", "vertical-boost", "vertical-statistics"])
def test_a_rare_category_counts_as_other_and_is_named_to_its_owner_only(tmp_path: Path, name: str) -> None:
    lines = [f"{number},{number % 7 / 7},{number % 2}" for number in range(120)]
    (tmp_path / "party-0.csv").write_text("\n".join(["patient,a,diagnosis", *lines]))
    towns = ["Lund"] * 3 + ["Oslo"] * 22 + ["Bern", "Rome"] * 50
    (tmp_path / "party-1.csv").write_text("\n".join(["patient,town", *(f"{at},{n}" for at, n in enumerate(towns))]))
    course = {"name": name, "rounds": 1, "key_bits": 256, "insecure_keys": True}
    data = {"source": str(tmp_path / "party-{seat}.csv"), "label": "diagnosis", "group": "patient"}
    tables = {"course": course, "data": data, "topology": {"n": 2}, "partition": {"scheme": "columns"}}
    setup, told = prepare(from_mapping(tables)), list[tuple[int, Event]]()
    roles = {seat: setup.roles(seat, Inline()) for seat in range(2)}
    run_virtual(World(2, lambda seat, _: roles[seat], Inline()).run(lambda _, seat, event: told.append((seat, event))))
    assert [each for each in told if "Lund" in str(each[1])] == [(1, CategoriesRare(("town=Lund", "town=Oslo")))]
    (passive,) = roles[1]
    if name == "vertical-statistics":
        assert b"Oslo" not in passive.result and b"Rome" in passive.result
    elif name == "vertical-logistic":
        assert (passive.params[:4] != 0).tolist() == [True, False, False, True]
    else:
        assert passive._grove.codes.any(0).tolist() == [True, False, False, True]


def test_long_lists_are_matched_in_steps_with_reports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparison, "_STEP", 25)
    monkeypatch.setattr(comparison, "_FEW", 55)
    written(tmp_path, 2, [list(range(60)), list(range(10, 80))])
    told: list[tuple[int, Event]] = []
    simulate(of_files(tmp_path, 2, rounds=1), told=lambda seconds, seat, event: told.append((seat, event)))
    steps = [[event for at, event in told if at == seat and isinstance(event, IdsEncrypted)] for seat in (0, 1)]
    assert steps[0][:3] == [IdsEncrypted(done, 60, True) for done in (25, 50, 60)]
    assert IdsEncrypted(70, 70, True) in steps[1] and min(each.total for each in steps[1]) == 60
    assert {event.common for _, event in told if isinstance(event, RowsMatched)} == {50}
