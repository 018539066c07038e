"""A client that is asked by a server what it must not tell, twice, or after a crash."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.errors import AggregationAborted, JournalError, RemoteProtocolError
from p2pfl.journal.journal import Journal
from p2pfl.learn.params import model_hash
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.messages import Evaluate, Train
from p2pfl.rounds.privacy_names import CONSISTENT
from p2pfl.rounds.secure.masked_client import SecretTrainer
from p2pfl.rounds.secure.messages import Enlist
from p2pfl.rounds.secure.session import SecAggContext
from p2pfl.rounds.secure_settings import SecAggSpec
from p2pfl.rounds.server import update_cache
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import averaging
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.masked.messages import Confirm, Mask, MeasureExtents, Reveal, Share
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.ranges import total_ranges
from p2pfl.sums.protocols.secagg_server import Aggregator
from p2pfl.sums.secagg import AdvertisedKeys, AggregationSession, Dealt, Revealed
from p2pfl.sums.vectors import digest, words_of
from p2pfl.topology.families import build
from tests.node.kit import QUIET, make
from tests.rounds.kit import Played

N = 6  # clients


class Table:
    """A server's hand and its clients, with nothing between."""

    def __init__(self, floors: SiteMinimums | None = None, run: str = "run") -> None:
        settings = FedAvgSettings(privacy=CONSISTENT, secagg=SecAggSpec(most_examples=50))
        self.played = Played(FEDAVG, settings, build("star", N + 1))
        self.floors = floors or SiteMinimums()
        self.run = run
        self.disks = {seat: SimulatedDisk(Random(seat)) for seat in range(1, N + 1)}
        self.told: dict[int, list[Any]] = {seat: [] for seat in self.disks}
        self.peers: dict[int, Any] = {}
        self.trainers: dict[int, SecretTrainer] = {}
        for seat in self.disks:
            self.restart(seat)
        self.params = self.played.model.initial

    def restart(self, seat: int) -> None:
        """A process begins, with what is on the disk."""
        journal = Journal(self.disks[seat], "run")
        learner = self.played.learner(seat)
        place = SeatContext(seat, self.played.topology, learner, self.played.settings, journal=journal)
        self.secrecy = SecAggContext.of(place, averaging(learner))
        self.trainers[seat] = SecretTrainer(learner, 0, journal, self.secrecy, self.floors)
        peer_id = f"seat{seat:07d}"
        lives = len(self.told[seat])
        transport = MemoryNetwork().transport(peer_id, signer=SimulatedSigner(peer_id, str(lives)))
        node = SimpleNamespace(
            id=peer_id, roles=(), emit=self.told[seat].append, transport=transport, expect=lambda spec: None
        )
        self.peers[seat] = SimpleNamespace(seat=0, node=node, label="server", id=peer_id)

    @property
    def ids(self) -> dict[str, int]:
        return {peer.id: seat for seat, peer in self.peers.items()}

    async def ask(self, seat: int, request: Any) -> Any:
        names = {Enlist: "enlist", Share: "share", Mask: "mask", Confirm: "confirm", Reveal: "reveal", Train: "train",
                 Evaluate: "evaluate", MeasureExtents: "measure_extents"}  # fmt: skip
        return await getattr(self.trainers[seat], names[type(request)])(request, self.peers[seat])

    def enlist(self, nonce: str, round: int = 0) -> Enlist:
        return Enlist(nonce, self.run, round, self.secrecy.strategy.down.tensors(self.params))

    async def begin(self, nonce: str, round: int = 0) -> Aggregator:
        """A session up to its list."""
        session = AggregationSession(self.run, round, nonce, model_hash(self.params), self.secrecy.terms)
        verifies = SimulatedSigner("seat0000000").verifies
        aggregator = Aggregator(session, self.secrecy.strategy.up.numel, verifies)
        for seat, peer in self.peers.items():
            keys = await self.ask(seat, self.enlist(nonce, round))
            aggregator.enlist(peer.id, AdvertisedKeys(peer.id, keys.keys, keys.signature))
        self.adverts = [(each.peer, each.keys, each.signature) for each in aggregator.close_list()]
        for seat, peer in self.peers.items():
            shares = await self.ask(seat, Share(nonce, self.adverts))
            aggregator.deal(peer.id, Dealt(shares.commitment, shares.sealed, shares.signature))
        self.sharers = aggregator.close_shares()
        summands = [(await self.ask(seat, MeasureExtents(nonce, self.sharers, []))).summand for seat in self.peers]
        aggregator.roster.ranges = total_ranges(summands, self.secrecy.terms.encoding.range_count)
        return aggregator

    def mask(self, aggregator: Aggregator, seat: int) -> Mask:
        sealed = aggregator.sealed_for(self.peers[seat].id)
        return Mask(aggregator.session.nonce, self.sharers, sealed, aggregator.roster.ranges)

    async def to_reveal(self, nonce: str = "first") -> tuple[Aggregator, Callable[[int], Reveal]]:
        """A session up to the reveal, and what each is asked then."""
        aggregator = await self.begin(nonce)
        for seat, peer in self.peers.items():
            masked = await self.ask(seat, self.mask(aggregator, seat))
            words = words_of(masked.words, self.secrecy.terms.ring, aggregator.size)
            aggregator.add(peer.id, words, await digest(words), masked.signature)
        survivors = aggregator.close_sum()
        for seat, peer in self.peers.items():
            aggregator.confirm(peer.id, (await self.ask(seat, Confirm(nonce, survivors))).signature)
        aggregator.close_confirmations()
        return aggregator, lambda seat: Reveal(nonce, survivors, aggregator.confirmations)

    def alarms(self, seat: int) -> list[str]:
        return [event.reason for event in self.told[seat] if isinstance(event, AggregationLeft)]


async def test_updates_and_scores_in_the_clear_are_refused_and_told() -> None:
    table = Table()
    params = table.secrecy.strategy.down.tensors(table.params)
    for ask, what in ((Train(0, params), "update"), (Evaluate(0, params, each=False), "score")):
        with pytest.raises(AggregationAborted, match=r"which course.privacy forbids"):
            await table.ask(1, ask)
        assert table.alarms(1)[-1] == f"the server asked for this site's {what} in the clear"
    assert "WARNING: this node has left the secure aggregation of round 1" in str(table.told[1][0])
    stranger = SimpleNamespace(seat=2, node=table.peers[1].node, label="other")
    with pytest.raises(RemoteProtocolError, match="may not send this"):
        await table.trainers[1].train(Train(0, params), stranger)


@pytest.mark.slow
async def test_every_answer_is_the_same_however_often_it_is_asked_for() -> None:
    """An answer that was lost on its way is asked for again; another one would tell something."""
    table = Table()
    aggregator, reveal = await table.to_reveal()
    again = await table.ask(1, table.enlist("first"))
    assert again.keys == aggregator.roster[table.peers[1].id].keys
    assert await table.ask(1, reveal(1)) == await table.ask(1, reveal(1))
    table = Table()
    aggregator = await table.begin("first")
    ask = table.mask(aggregator, 1)
    one, other = await table.ask(1, ask), await table.ask(1, ask)
    assert bytes(one.words["words"]) == bytes(other.words["words"]) and one.signature == other.signature
    assert not table.alarms(1)


async def test_a_huge_update_is_masked_again_from_the_disk_unless_it_has_changed_there(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(update_cache, "HUGE", 0)
    table = Table()
    ask = table.mask(await table.begin("first"), 1)
    assert await table.ask(1, ask) == await table.ask(1, ask)
    journal = Journal(table.disks[1], "run")
    saved: Any = journal.kept(update_cache.UPDATE)
    await journal.keep(update_cache.UPDATE, {**saved, "vector": saved["vector"] + 1e-6})
    with pytest.raises(AggregationAborted, match="damaged or replaced"):
        await table.ask(1, ask)


async def test_an_update_is_named_by_the_hash_of_its_difference() -> None:
    """Pledges that earlier releases have saved name updates so."""
    table = Table()
    await table.ask(1, table.enlist("first"))
    pledge: Any = table.trainers[1]._pledge
    assert pledge.digest == f"0/{model_hash(table.params)}/{model_hash(pledge.vector.given.update - table.params)}"


@pytest.mark.slow
async def test_an_update_enters_another_session_only_from_its_model_and_until_it_is_revealed() -> None:
    table = Table()
    aggregator = await table.begin("first")
    await table.ask(1, table.mask(aggregator, 1))
    table.restart(1)
    again = await table.ask(1, table.enlist("second"))
    assert again.keys and again.is_repeat  # a leader that has heard of a revealed sum then shifts the model
    assert not (await table.ask(2, table.enlist("second"))).is_repeat
    _, reveal = await table.to_reveal("third")
    await table.ask(1, reveal(1))
    assert not (await table.ask(1, table.enlist("fourth"))).keys


@pytest.mark.slow
async def test_a_second_update_of_a_round_trains_on_other_batches() -> None:
    async def second_update(has_given_one: bool) -> Any:
        table = Table()
        if has_given_one:
            await table.ask(1, table.mask(await table.begin("first"), 1))
        table.params = table.params * 0.99
        await table.ask(1, table.enlist("second"))
        return table.trainers[1]._pledge.vector.given.difference

    assert (await second_update(False)).equal(await second_update(False))
    assert not (await second_update(True)).equal(await second_update(False))


async def test_a_model_whose_sum_was_revealed_is_refused_in_later_rounds_and_after_a_restart() -> None:
    """The server could leave out one client the second time, and subtract the sums."""
    table = Table()
    _, reveal = await table.to_reveal()
    await table.ask(1, reveal(1))
    assert not (await table.ask(1, table.enlist("second", round=1))).keys
    assert (await table.ask(2, table.enlist("second", round=1))).keys  # this one has revealed nothing
    table.restart(1)
    assert not (await table.ask(1, table.enlist("third", round=2))).keys
    table.params = table.params + 0.01
    assert (await table.ask(1, table.enlist("fourth", round=3))).keys


async def test_a_model_is_refused_if_its_sum_was_revealed_during_the_training() -> None:
    table = Table()
    _, reveal = await table.to_reveal()
    trainer = table.trainers[1]
    update = trainer.outbox.update

    async def slow(*ask: Any, **more: Any) -> Any:
        await table.ask(1, reveal(1))
        return await update(*ask, **more)

    trainer.outbox.update = slow
    with pytest.raises(AggregationAborted, match="already helped to reveal"):
        await table.ask(1, table.enlist("second", round=1))


async def test_what_an_earlier_version_has_kept_is_understood() -> None:
    table = Table()
    await Journal(table.disks[1], "run").keep("secagg", {"given": "one two", "revealed": "three"})
    table.restart(1)
    assert list(table.trainers[1]._pledges.given) == ["one", "two"]
    assert (await table.ask(1, table.enlist("first"))).keys


async def test_a_new_session_is_the_end_of_the_one_before() -> None:
    table = Table()
    aggregator = await table.begin("first")
    await table.ask(1, table.enlist("second"))
    with pytest.raises(AggregationAborted, match="not take part in this session"):
        await table.ask(1, table.mask(aggregator, 1))


async def test_what_is_revealed_is_on_the_disk_before_it_leaves() -> None:
    """F5: the process dies between the two, and never reveals for this session, nor for anybody else in it."""
    table = Table()
    aggregator, reveal = await table.to_reveal()
    trainer, written = table.trainers[1], asyncio.Event()
    keep = trainer._pledges._journal.keep

    async def stuck(name: str, state: Any, *, durable: bool) -> None:
        assert durable
        await keep(name, state)
        written.set()
        await asyncio.Event().wait()  # and the process is killed here

    trainer._pledges._journal.keep = stuck
    asking = asyncio.create_task(table.ask(1, reveal(1)))
    await written.wait()
    asking.cancel()
    await asyncio.wait([asking])
    kept = Journal(table.disks[1], "run").kept("secagg")
    assert kept["revealed"] and kept["given"]
    table.restart(1)
    assert table.trainers[1]._pledges.revealed == kept["revealed"]
    with pytest.raises(AggregationAborted, match="not take part in this session"):
        await table.ask(1, reveal(1))
    for seat in range(2, N + 1):  # the others are enough
        seeds = await table.ask(seat, reveal(seat))
        aggregator.reveal(table.peers[seat].id, Revealed(seeds.own, seeds.mask, seeds.signature))
    assert len(aggregator.unmask()) == table.secrecy.size


@pytest.mark.slow
async def test_what_cannot_be_written_down_does_not_leave() -> None:
    table = Table()
    aggregator = await table.begin("first")
    table.disks[1].full = True
    with pytest.raises(AggregationAborted, match="cannot save a record"):
        await table.ask(1, table.mask(aggregator, 1))
    table = Table()
    _, reveal = await table.to_reveal()
    table.disks[1].full = True
    with pytest.raises(AggregationAborted, match="cannot save a record"):
        await table.ask(1, reveal(1))
    with pytest.raises(AggregationAborted, match="not take part in this session"):  # even if there is room again
        await table.ask(1, reveal(1))


async def test_a_memory_that_has_rotted_is_not_gone_on_without() -> None:
    table = Table()
    aggregator = await table.begin("first")
    await table.ask(1, table.mask(aggregator, 1))
    given = table.trainers[1]._pledges.given
    await table.disks[1].write("kept-secagg.safetensors", b"rubbish")
    table.restart(1)
    assert table.trainers[1]._pledges.given == given
    await table.disks[1].write("kept-secagg.twin.safetensors", b"rubbish")
    with pytest.raises(JournalError):
        table.restart(1)


async def test_a_second_reveal_for_another_set_is_an_alarm() -> None:
    table = Table()
    _, reveal = await table.to_reveal()
    await table.ask(1, reveal(1))
    with pytest.raises(AggregationAborted, match="a second, different request"):
        await table.ask(1, replace(reveal(1), survivors=[0, 1, 2, 3, 4]))
    assert len(table.alarms(1)) == 1
    with pytest.raises(AggregationAborted, match="not take part in this session"):
        await table.ask(1, reveal(1))


@pytest.mark.slow
async def test_what_a_client_asks_of_sessions_counts() -> None:
    table = Table(SiteMinimums(sessions_per_hour=2))
    for attempt in range(5):  # without a list of members, these show nothing
        await table.ask(1, table.enlist(str(attempt)))
    for nonce in ("first", "second"):
        await table.begin(nonce)
    with pytest.raises(AggregationAborted, match="more than 2 sessions within an hour"):
        await table.ask(1, table.enlist("third"))
    await asyncio.sleep(3601)
    await table.ask(1, table.enlist("fourth"))
    table = Table(SiteMinimums(min_cohort=7))
    with pytest.raises(AggregationAborted, match=r"only 6 sites .* asks for 7"):
        await table.begin("first")


async def test_who_its_transport_does_not_admit_is_no_neighbour() -> None:
    table = Table()
    table.peers[1].node.transport.admits = lambda peer: peer != "seat0000004"
    with pytest.raises(AggregationAborted, match="seat0000004 is on the list of sites, but is not admitted here"):
        await table.begin("first")


async def test_a_session_of_another_run_or_another_model() -> None:
    with pytest.raises(AggregationAborted, match="the session belongs to another run"):
        await Table(run="other").begin("first")
    table = Table()
    nonce, session = "first", None
    for seat in table.peers:
        table.params = torch.zeros_like(table.params) if seat == 3 else table.played.model.initial
        keys = await table.ask(seat, table.enlist(nonce))
        if seat == 3:
            forged = keys
    session = AggregationSession("run", 0, nonce, model_hash(table.played.model.initial), table.secrecy.terms)
    aggregator = Aggregator(session, table.secrecy.strategy.up.numel, SimulatedSigner("seat0000000").verifies)
    with pytest.raises(AggregationAborted, match="has not signed these keys for this session, model and terms"):
        aggregator.enlist("seat0000003", AdvertisedKeys("seat0000003", forged.keys, forged.signature))


async def test_secrets_are_gone_with_the_course() -> None:
    table = Table()
    await table.begin("first")
    trainer = table.trainers[1]
    client = trainer._pledge.client
    trainer._leave()
    assert not any(map(any, (client._share_key, client._mask_key, client._mask_seed, client._own_seed)))


def test_nobody_without_the_protocol_can_take_its_place() -> None:
    """A client that needs no torch would answer with its update."""
    table = Table()
    assert not any(trainer.only_trains for trainer in table.trainers.values())
    setup = prepare(from_mapping({"course": {"name": "fedavg", "privacy": CONSISTENT}, "data": {"subsample": 0.1}}))
    assert setup.plain_layout == ()
    assert prepare(from_mapping({"course": {"name": "fedavg"}, "data": {"subsample": 0.1}})).plain_layout


async def test_an_interrupted_client_answers_until_its_node_has_stopped() -> None:
    table = Table()
    aggregator = await table.begin("first")
    async with make(MemoryNetwork(), "client", settings=QUIET) as node:
        running = asyncio.create_task(table.trainers[1].run(node))
        await asyncio.sleep(1)
        running.cancel()
        await asyncio.wait([running])
        assert (await table.ask(1, table.mask(aggregator, 1))).signature
        assert not table.alarms(1)
    with pytest.raises(AggregationAborted):
        await table.ask(1, table.mask(aggregator, 1))
