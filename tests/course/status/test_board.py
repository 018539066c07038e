"""The values that nodes report, in simulated courses and over relayed links."""

import asyncio
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.runs.script_folders import COURSE_RUN, course_home
from p2pfl.course.status.board import StatusBoard
from p2pfl.course.status.curve import MetricCurve
from p2pfl.course.status.facts import CourseFacts
from p2pfl.course.status.sent import read_sent
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import PeerUnreached, RoundEnded, RoundStarted
from p2pfl.node.naming import with_name
from p2pfl.node.peer import Peer
from p2pfl.rounds.durable import NotDurable
from p2pfl.rounds.messages import Train, Update
from p2pfl.wire.codec import encode
from p2pfl.wire.tensor import Tensors, TensorSpec
from tests.course.status.kit import WatchedBoard, sentence, watched
from tests.matrix.table import ALGORITHMS, prepared, tables_of
from tests.node.kit import WEIGHT
from tests.node.tunnelling import X, apart, hub, place
from tests.sweeps import OF_EACH_KIND, sweep

pytestmark = pytest.mark.slow


def course(name: str, tables: dict[str, Any], **settings: Any) -> Setup:
    return prepare(from_mapping({**tables_of(name, **settings), **tables}))


@pytest.mark.parametrize("name", sweep(ALGORITHMS, [*OF_EACH_KIND, "fts", "gossip-learning", "vertical-logistic"]))
def test_every_node_of_every_algorithm_reports(name: str, tmp_path: Path) -> None:
    rounds = 12 if name == "gossip-learning" else 3  # its nodes save tokens before they send
    boards = watched(prepared(name, rounds=rounds), tmp_path)
    assert {status.round for board in boards for status in board.seen} == {*range(1, rounds + 1)}
    assert not [row for board in boards for status in board.seen for row in status.troubles]
    assert all(sentence(board.status()).endswith(f"after {rounds} rounds") for board in boards)
    kinds = {item.what for folder in tmp_path.iterdir() for item in read_sent(folder)}
    if name.startswith("vertical-"):
        assert all("single examples" in board.status().privacy.left.detail for board in boards)
    else:
        assert kinds and not [kind for kind in kinds if kind.startswith("message")], "name it in live/sent.py"


@pytest.mark.smoke
def test_a_site_whose_weight_is_cut_shows_it(tmp_path: Path) -> None:
    secure = {"name": "fedavg", "rounds": 2, "privacy": "secagg", "server_trains": True, "secagg": {"most_examples": 5}}
    for board in watched(course("fedavg", {"course": secure, "topology": {"n": 3}}), tmp_path):
        assert "secagg most_examples" in [row.key for row in board.seen[-1].troubles]


@pytest.mark.smoke
def test_weights_are_those_of_the_mean(tmp_path: Path) -> None:
    setup = course("fedavg", {"partition": {"scheme": "dirichlet"}}, rounds=2)
    members = watched(setup, tmp_path / "star")[0].seen[-1].members
    assert {each.seat: each.weight for each in members} == {seat: len(shard) for seat, shard in setup.shards.items()}
    assert all(each.took_part == [(1, 2)] and not each.missed for each in members)
    ring = watched(course("dpsgd", {"topology": {"family": "ring", "n": 5}}, rounds=2), tmp_path / "ring")[0].seen[0]
    assert [each.weight for each in ring.members] == pytest.approx([1 / 3, None, None, 1 / 3])
    assert [(each.distance, each.parent) for each in ring.members] == [(1, None), (2, 1), (2, 4), (1, None)]


def test_the_clients_of_an_elected_coordinator_report_each_round(tmp_path: Path) -> None:
    setup = course("fedavg", {"topology": {"family": "full", "n": 4}}, rounds=3, coordinator="elect", keep="last")
    assert [[status.round for status in board.seen] for board in watched(setup, tmp_path)] == [[1, 2, 3]] * 4


def test_a_client_that_is_not_always_asked_does_not_claim_to_know_the_round(tmp_path: Path) -> None:
    _, *clients = watched(prepared("fedavg", rounds=2, fraction=0.5), tmp_path)
    assert {sentence(status)[:19] for board in clients for status in board.seen} == {"Last asked in round"}


@pytest.mark.parametrize(("mode", "sums"), [("ldp", "plain"), ("cdp", "plain"), ("ddp", "secagg")])
def test_each_update_is_listed_with_the_budget_after_it(mode: str, sums: str, tmp_path: Path) -> None:
    noise = {"privacy": {"mode": mode, "epsilon": 8.0, "clip": 1.0}}
    boards = watched(course("fedavg", noise, rounds=3, weights="equal", privacy=sums), tmp_path)
    items, planned = read_sent(tmp_path / "1")[::-1], boards[1].seen[0].privacy.budget
    assert [(item.round, item.to) for item in items] == [(round, [boards[0].status().name]) for round in (1, 2, 3)]
    assert all(("masked" in item.what) == (sums == "secagg") for item in items)
    assert planned is not None and [item.epsilon for item in items] == pytest.approx(planned.steps)
    plan = boards[1].tracker.facts.account.plan
    assert {board.status().privacy.spent.answer for board in boards} == {f"{plan.total.epsilon(plan.delta):.2f}"}
    assert read_sent(tmp_path / "1", skip=2) == items[:1] and not read_sent(tmp_path / "1", skip=9)


@pytest.mark.smoke
def test_a_budget_that_earlier_runs_have_used_ends_when_the_status_says(tmp_path: Path) -> None:
    noise = {"privacy": {"mode": "ldp", "epsilon": 7.0, "epsilon_max": 8.0, "clip": 1.0}}
    setup = course("fedavg", noise, rounds=6, weights="equal", quorum=0.5)

    def spend(board: WatchedBoard) -> None:
        if board.tracker.facts.seat == len(board.seen) == 1:
            for round in range(4):
                replace(board.tracker.facts.account, run="earlier").charge(round)

    first = watched(setup, tmp_path, spend)[1].seen[1]
    assert first.troubles[0].title == "The privacy budget ends" and "Earlier runs" in first.troubles[0].meaning
    kinds = [item.what for item in read_sent(tmp_path / "1")]
    assert first.round + first.privacy.budget.rounds_left == kinds.count("model update") < 6
    assert kinds[0] == "the kind of a failure"


@pytest.mark.smoke
def test_the_coordinator_hears_of_a_full_disk_and_of_its_end(tmp_path: Path) -> None:
    def fail(board: WatchedBoard) -> None:
        if board.tracker.facts.seat == 2 and len(board.seen) == 1:
            board.push(NotDurable("the update", "No space left on device", disk="full"))

    seen = watched(prepared("fedavg", rounds=5), tmp_path, fail)[0].seen
    name = seen[0].members[1].name
    assert [row.title for at in (1, 4) for row in seen[at].troubles] == [
        f"{name}'s disk is full",
        f"{name} can save again",
    ]


@pytest.mark.smoke
async def test_a_gossip_node_says_for_whom_it_waits_and_keeps_its_record_over_a_restart(tmp_path: Path) -> None:
    network, tables = MemoryNetwork(), to_mapping(from_mapping(tables_of("d2")))
    facts = CourseFacts(tables=tables, view="gossip", below=[1], rounds=5)
    with RunFolder(tmp_path, tables) as folder:
        async with hub(network) as node:
            (board := StatusBoard(node)).begin(facts, folder)
            async with place(network, X, peers=[node.id], seat=1, name="Tartu"):
                await node.meet([1])
                node.emit(RoundStarted(1, 1))
                board.sending(X.peer_id, encode(Update(0, WEIGHT, 1, None)))
            await asyncio.sleep(5)
            assert sentence(board.status()) == "Round 1 of 5 is going on. Tartu is missing."
            with node.waiting("the models of round 1", kind="models"):
                await asyncio.sleep(5)
                assert re.fullmatch(r"Waiting since \S+ for Tartu", sentence(board.status()))
            assert board.status().troubles[0].meaning == "p2pfl on it was stopped."
            unreached = with_name(PeerUnreached(X.peer_id[:10], "no", 1), node.members)
            assert unreached.startswith(f"no link to Tartu ({X.peer_id[:10]}): no")
            node.emit(RoundEnded(1, 1, {"accuracy": 0.5}))
            board.end("stopped")
        async with hub(network) as node:
            (board := StatusBoard(node)).begin(facts, folder)
            again = board.status()
    assert (again.members[0].missed, again.curve[0].value) == ([(1, 1)], 0.5)
    assert again.privacy.left.answer == "1 update"


class LargeUpdates:
    SIZE = 30_000_000

    @Train.handler
    async def train(self, ask: Train, peer: Peer) -> Update:
        params = Tensors((TensorSpec("w", "u8", (self.SIZE,)),), (memoryview(bytes(self.SIZE)),))
        return Update(ask.round, params, 1, None)


async def test_both_ends_of_a_relayed_link_see_its_carrier_and_the_progress(tmp_path: Path) -> None:
    network, tables = MemoryNetwork(delay=lambda *_: 0.05), to_mapping(from_mapping(tables_of("fedavg")))
    with RunFolder(tmp_path, tables, "x") as here, RunFolder(tmp_path, tables, "y") as there:
        async with apart(network, hub(network, name="Rostock"), y=(LargeUpdates(),)) as (x, y):
            server, client = StatusBoard(x), StatusBoard(y)
            server.begin(CourseFacts(seat=1, view="server", below=[2], rounds=2), here)
            client.begin(CourseFacts(seat=2, view="client", above=1, rounds=2), there)
            (peer,) = await x.meet([2])
            x.emit(RoundStarted(1, 1))
            asking, seen = asyncio.create_task(peer.ask(Train(0, WEIGHT))), []
            while not asking.done():
                await asyncio.sleep(0.05)
                seen.append((server.status().members[0], client.status().members[0]))
            for member in (seen[-1][0], client.status().coordinator):
                assert member and (member.link, member.carrier, member.carrier_seat) == ("relayed", "Rostock", 0)
    for end in zip(*seen, strict=True):
        shares = [member.progress for member in end if member.state == "sending"]
        assert shares == sorted(shares) and 0 < shares[0] < 0.5 < shares[-1] <= 1 and end[-1].state == "here"
    assert read_sent(there.path)[0].bytes == pytest.approx(LargeUpdates.SIZE, abs=500)


def test_the_chart_of_a_regression_shows_its_error_from_the_start(tmp_path: Path) -> None:
    (table := tmp_path / "a.csv").write_text("x,label\n" + "".join(f"{row / 40},{row / 20}\n" for row in range(40)))
    tables = {"course": {"name": "fedavg", "rounds": 2}, "data": {"source": str(table), "task": "regression"}}
    server, client, _ = watched(prepare(from_mapping({**tables, "topology": {"n": 3}})), tmp_path / "runs")
    assert server.status().curve_title.startswith("RMSE")
    server.tracker.curve = MetricCurve()  # as before the first value
    assert {board.status().metric for board in (server, client)} <= {"rmse", "train_loss"}


@pytest.mark.parametrize("run", ["first", ""])
async def test_the_course_of_a_script_has_the_name_of_its_run(run: str, tmp_path: Path) -> None:
    tables = to_mapping(from_mapping(tables_of("d2")))
    with RunFolder(course_home(tmp_path, run), tables, COURSE_RUN) as folder:
        async with hub(MemoryNetwork()) as node:
            (board := StatusBoard(node)).begin(CourseFacts(tables=tables, view="gossip"), folder)
            assert board.status().run == run
