"""With masked sums, a course gives the result of its plain counterpart, and no client sends anything unmasked."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.policy.disclosures import barred
from p2pfl.course.policy.terms import Terms
from p2pfl.course.simulation.run import Outcome, simulate
from p2pfl.course.status.sent import read_sent
from p2pfl.errors import AggregationAborted, ConfigError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import RoundEnded, Trouble
from p2pfl.privacy.policy import Policy
from p2pfl.rounds.messages import Rating, Score, Update
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.secure import masked_client
from p2pfl.rounds.secure.scores import HiddenRating, mean_rating
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sim.world import World
from p2pfl.sums import sum_record
from p2pfl.sums.exact.messages import MaskedSummand, bytes_of
from p2pfl.sums.masked import pledges
from p2pfl.sums.masked.messages import Masked
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.exact import SumWords
from p2pfl.sums.sliced import slicing
from p2pfl.wire.codec import decode, unpack
from p2pfl.wire.reveals import Reveals
from tests.end_to_end.process import free_port, places
from tests.end_to_end.test_endless import entries_of
from tests.sweeps import full

pytestmark = pytest.mark.slow
ELECTED = {"coordinator": "elect"}
FEWER_ROWS = {"data": {"source": "digits", "subsample": 0.25}}


@dataclass
class Tapped:
    """A simulated course, with its troubles and all that was sent."""

    outcome: Outcome = field(init=False)
    troubles: list[Any] = field(default_factory=list)
    packets: list[tuple[str, Any]] = field(default_factory=list)

    def sent(self, kind: Any) -> list[Any]:
        return [decode(kind, content) for _, content in self.packets if content.tag == kind.tag]

    def senders(self, *kinds: Any) -> set[str]:
        return {sender for sender, content in self.packets if content.tag in [kind.tag for kind in kinds]}


def tapped(name: str, tables: Any = None, **course: Any) -> Tapped:
    found, init = Tapped(), MemoryNetwork.__init__
    topology = {"n": 5, **({"family": "full"} if "coordinator" in course else {})}
    given = {"course": {"name": name, "rounds": 3, **course}, "topology": topology, "data": {"source": "digits"}}

    def watched(network: MemoryNetwork, *args: Any, **more: Any) -> None:
        init(network, *args, **more)
        network.watch = lambda link, packet: found.packets.append((link.local, unpack(packet)[2]))

    def told(_: float, seat: int, event: Any) -> None:
        found.troubles += [event] * isinstance(event, Trouble)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MemoryNetwork, "__init__", watched)
        setup = prepare(from_mapping({**given, "partition": {"scheme": "lognormal"}, **(tables or {})}))
        found.outcome = simulate(setup, told=told)
    return found


def compared(name: str, privacy: str = "secagg", tables: Any = None, **course: Any) -> Tapped:
    plain, secure = tapped(name, tables, **course), tapped(name, tables, privacy=privacy, **course)
    assert not secure.troubles
    torch.testing.assert_close(secure.outcome.params, plain.outcome.params, atol=2e-5, rtol=0)
    for ours, theirs in zip(secure.outcome.rounds, plain.outcome.rounds, strict=True):
        measured = {key: value for key, value in theirs.metrics.items() if key != "train_loss"}  # that may weigh alike
        measured = {key: value for key, value in measured.items() if "mixture" not in key}  # sums have named ones only
        assert {key: ours.metrics[key] for key in measured} == pytest.approx(measured, abs=5e-3)
    assert plain.senders(Update) and secure.senders(Masked)
    assert not secure.senders(Masked) & secure.senders(Update, Score)
    return secure


@pytest.mark.pairings
@pytest.mark.parametrize("course", [{}, ELECTED], ids=["fixed", "elected"])
@pytest.mark.parametrize("name", ["scaffold", "feddyn", "fednova", "qfedavg"])
def test_further_parts_and_differences_are_masked(name: str, course: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slicing, "SLICED_FROM", 1 << 30)  # so all words are in one message
    for masked in compared(name, tables=FEWER_ROWS, **course).sent(Masked):
        assert np.unpackbits(np.frombuffer(masked.words["words"], "u1")).mean() == pytest.approx(0.5, abs=0.02)


@pytest.mark.parametrize("privacy", ["secagg+consistency", "additive", "threshold"])
def test_every_protocol_adds_further_parts(privacy: str) -> None:
    compared("qfedavg", privacy, FEWER_ROWS, q=3.0)


def test_peers_add_further_parts_by_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    compared("scaffold", **ELECTED)


def test_a_bound_on_a_part_cuts_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    def bound(**bounds: float) -> Tapped:
        monkeypatch.setattr(
            "p2pfl.algorithms.server.fednova.Payload", lambda model, **parts: Payload(model, **parts).bounded(**bounds)
        )
        return compared("fednova", weights="equal")

    bound(reach=2)
    for wrong in ({"reach": 0}, {"other": 1}):
        with pytest.raises(ConfigError, match=r"Payload\.bounded"):
            bound(**wrong)


@pytest.mark.parametrize("name", ["ifca", "fedex"])
def test_parts_that_one_client_may_fill_alone_are_refused(name: str) -> None:
    with pytest.raises(ConfigError, match=r"course\.privacy.*one client"):
        tapped(name, privacy="secagg")


@pytest.mark.parametrize("course", [full({}), {**ELECTED, "server_trains": True}], ids=["fixed", "elected"])
def test_ditto_learns_and_its_clients_pool_their_metrics(course: Any) -> None:
    found = compared("ditto", rounds=12, **course)
    first, *_, last = (each.metrics["client_accuracy"] for each in found.outcome.rounds)
    assert last > max(first + 0.1, 0.7)
    alone = [SumWords(each.layout, bytes_of(each.words)).total() for each in found.sent(MaskedSummand)]
    assert len(alone) == 12 * 4
    assert all(min(abs(int(each.counts["examples"][0])), abs(each.reals["loss"][0])) > 1e9 for each in alone)


@pytest.mark.pairings
@pytest.mark.parametrize("course", [{}, ELECTED], ids=["fixed", "elected"])
@pytest.mark.parametrize(
    "name", ["apfl", "fedbabu", "fedem", "fedper", "fedproto", "fedrep", "perfedavg", "pfedme", "local"]
)
def test_personal_algorithms_are_masked(name: str, course: Any) -> None:
    compared(name, tables=FEWER_ROWS, **course)


def test_unseen_clients_have_a_sum_of_their_own() -> None:
    found = compared("fedavg", "additive", {"topology": {"n": 8}}, evaluate="both", unseen=0.43)
    assert "unseen_accuracy" in found.outcome.rounds[-1].metrics
    with pytest.raises(ConfigError, match=r"course\.unseen"):
        tapped("fedavg", privacy="secagg", evaluate="both", unseen=0.25)


@pytest.mark.smoke
def test_a_client_adds_its_metrics_only_to_a_sum_that_its_policy_allows() -> None:
    def hidden(seat: int, model: str = "model") -> HiddenRating:
        rating = Rating({"loss": float(seat), **({"auc": 0.5} if seat > 1 else {})}, seat)
        return HiddenRating(rating, ("loss", "auc"), SimulatedSigner(f"seat{seat:07d}", ""), model, 4)

    clients, usual = [hidden(seat) for seat in (1, 2, 3, 4)], SiteMinimums()
    keys = [each.advert for each in clients]
    assert mean_rating([each.masked(keys, usual) for each in clients], ("loss", "auc")) == Rating({"loss": 3.0}, 10)
    for listed, floors in (
        (keys[:2], usual),
        ([*keys[:3], hidden(4, "another model").advert], usual),
        (keys, SiteMinimums(min_cohort=5)),
        (keys, SiteMinimums(min_rows=2, needs_masks=True)),
    ):
        with pytest.raises(AggregationAborted):
            clients[0].masked(listed, floors)


@pytest.mark.smoke
def test_the_record_is_bounded_but_has_the_last_hour(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now, path = [1e9], tmp_path / "data.sums"
    monkeypatch.setattr(sum_record, "_LINES", 10)
    monkeypatch.setattr(sum_record.time, "time", lambda: now[0])
    one, other = sum_record.SumRecord(path, "one"), sum_record.SumRecord(path, "other")
    for number in range(40):
        one.begin(1)
        assert one.use(str(number))
        assert all(other.is_used(str(each)) for each in range(max(0, number - 4), number + 1))
        assert sum(len(file.read_bytes().splitlines()) for file in tmp_path.iterdir()) <= 20
        now[0] += 4000
    assert not one.is_used("0")
    for _ in range(35):
        one.begin(35)
    with pytest.raises(AggregationAborted, match="sessions_per_hour"):
        sum_record.SumRecord(path, "third").begin(35)


@pytest.mark.parametrize("course", [full({}), ELECTED], ids=["fixed", "elected"])
def test_an_endless_course_keeps_nothing_for_each_sum(course: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pledges, "_MAX_REMEMBERED", 3)
    settings = {"name": "fedavg", "evaluate": "both", "weights": "equal", **course}
    tables = {"topology": {"n": 4, "family": "full" if course else "star"}, "train": {"steps": 1}}
    setup = prepare(from_mapping({**tables, "course": {**settings, "endless": True, "privacy": "secagg"}}))
    world, held = World(4, setup.roles, Inline(), setup.config.network, setup.config.devices), {}

    def clients() -> list[Any]:
        return [role for role in world.seats[3].roles if isinstance(role, masked_client.SecretTrainer)]

    async def run() -> Any:
        def observe(_: float, seat: int, event: Any) -> None:
            if isinstance(event, RoundEnded) and event.round in (10, 30):
                held.setdefault(event.round, entries_of(clients(), setup))
                if event.round == 30:
                    running.cancel()

        running = asyncio.create_task(world.run(observe))
        with suppress(asyncio.CancelledError):
            await running
        return await clients()[0].newest(personal=False)

    rounds, model = run_virtual(run())
    plain = simulate(prepare(from_mapping({**tables, "course": {**settings, "rounds": rounds}})))
    torch.testing.assert_close(model, plain.params, atol=2e-3, rtol=0)
    assert rounds >= 29 and held[30] - held[10] < 10


@pytest.mark.parametrize(("privacy", "weights"), [("secagg+consistency", "examples"), ("threshold", "equal")])
def test_each_edge_has_its_own_sums(privacy: str, weights: str) -> None:
    course = {"edge_rounds": 2, "evaluate": "both", "weights": weights, "secagg": {"bits": 24}}
    found = compared("hierarchical", privacy, {"topology": {"n": 10}}, **course)
    assert (len(found.senders(Masked)), len(found.senders(Update, Score))) == (7, 2)


def test_edges_compare_groups_and_the_root_compares_edges() -> None:
    tables = {"topology": {"n": 31, "parameters": {"edges": 3}}}
    found = tapped("hierarchical", tables, privacy="secagg", robust={"rule": "median", "groups": 3})
    first, *_, last = (each.metrics["loss"] for each in found.outcome.rounds)
    assert last < first and not found.troubles


@pytest.mark.smoke
@pytest.mark.parametrize("topology", [{"n": 8}, {"n": 5, "family": "star"}])
def test_each_client_needs_an_edge_with_three(topology: Any) -> None:
    with pytest.raises(ConfigError, match="topology"):
        tapped("hierarchical", {"topology": topology}, privacy="secagg")


def test_the_terms_of_a_hierarchy_are_those_of_its_smallest_edge() -> None:
    terms = Terms({"course": {"name": "hierarchical", "privacy": "secagg", "evaluate": "both"}, "topology": {"n": 10}})
    assert terms.cohort == 3 and {Reveals.UPDATE, Reveals.METRICS} <= barred(Policy(), terms)


@pytest.mark.sockets(patient=True)
@pytest.mark.parametrize(
    ("course", "topology", "nodes"),
    [
        ('name = "hierarchical"', "parameters.edges = 1", 5),
        ('name = "ditto", coordinator = "elect", server_trains = true', 'family = "full"', 3),
    ],
)
async def test_hosts_send_only_masked_updates_and_metrics(
    tmp_path: Path, course: str, topology: str, nodes: int
) -> None:
    (file := tmp_path / "course.toml").write_text(
        f'course = {{{course}, rounds = 2, privacy = "secagg", evaluate = "both"}}\n[topology]\nn = {nodes}\n{topology}'
    )
    hub = f"127.0.0.1:{free_port()}"
    async with asyncio.timeout(50), asyncio.TaskGroup() as group:
        for seat in range(nodes):
            joins = ["--peers", hub, "--seat", str(seat), "--listen", f"127.0.0.1:{free_port()}"]
            options = joins if seat else ["--course", str(file), "--listen", hub]
            options += ["--may-be-left-out"] * ("hierarchical" in course)
            group.create_task(TrainerNode(*host_command([*options, *places(tmp_path / str(seat))])).run())
    assert any("client_accuracy" in (tmp_path / f"{at}/runs/run/metrics.jsonl").read_text() for at in range(nodes))
    sent = {item.what for seat in range(nodes - 3, nodes) for item in read_sent(tmp_path / f"{seat}/runs/run")}
    assert Reveals.MASKED_SUMS.value in sent and not sent & {Reveals.UPDATE.value, Reveals.METRICS.value}
