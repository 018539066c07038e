"""The end of a run and the start of the next, with a server and in gossip. On virtual time."""

import asyncio
import errno
import math
import shutil
from collections import defaultdict

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.errors import AggregationAborted, ConfigError, JournalError, RemoteError
from p2pfl.journal.disk import Folder
from p2pfl.node.peer import Peer
from p2pfl.script.course_backend.run.finished_runs import AskRunEnd, FetchFinal, FetchRecord, FetchResults, FinishedRuns
from p2pfl.script.course_backend.run.record import RunHome
from p2pfl.script.course_backend.seat import ScriptSeat
from p2pfl.script.places.simulated import simulated_host
from p2pfl.script.simulation.member import ScriptStart
from p2pfl.sums.protocols.secagg_server import Aggregator
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow
STAR = {"topology.family": "star", "may_be_left_out": True}  # so that a run can end without a site
RING = {"topology.family": "ring", "unmasked": True}
BOTH = pytest.mark.parametrize("topology", [STAR, RING], ids=["star", "ring"])
SITES, ROUNDS, LATE = 5, 2, 3
ROUND_SECONDS = 10


def now():
    return asyncio.get_running_loop().time()


class Folds:
    """In round r, site i adds 1 to the entry [r, i] of the model. After the loop, all sites count themselves."""

    may_lack_model = False

    def __init__(self, folds=2, patience=0):
        self.folds, self.patience = folds, patience
        self.ends = defaultdict(dict)  # by fold and index: the model, the count and the time
        self.errors = {}  # by fold and index
        self.trainings = defaultdict(list)  # by index: the times at which they begin

    def run(self, settings, **options):
        settings = {"nodes": SITES, "train_seconds": 0.01, "network.latency_ms": 50, **settings}
        p2pfl.simulate(self.site, settings=settings, **options)
        return self

    async def site(self):
        for fold in range(self.folds):
            await self.fold(fold)

    async def fold(self, fold):
        async with p2pfl.Group(run=f"fold-{fold}", patience=self.patience) as group:
            assert group.index == simulated_host().plan.index
            rounds = group.rounds(np.zeros((ROUNDS, SITES), np.float32), ROUNDS)
            try:
                async for round in rounds:
                    self.trainings[group.index].append(now())
                    await self.train(group)
                    round.state[round.number, group.index] += 1
                    await round.average()
            except p2pfl.RoundsAbandoned as error:
                if not self.may_lack_model:
                    raise
                self.errors[fold, group.index] = str(error)
            count = await group.sum(1)
            await self.before_leaving(group, fold)
        self.ends[fold][group.index] = rounds.state, count, now()

    async def train(self, group):
        await asyncio.sleep(ROUND_SECONDS)

    async def before_leaving(self, group, fold):
        pass

    def check(self, fold, count):
        """All sites have one model and one result. Returns the sites in each round of that model."""
        ends = self.ends[fold]
        assert sorted(ends) == [*range(SITES)] and {each[1] for each in ends.values()} == {count}
        assert all(np.array_equal(each[0], ends[0][0]) for each in ends.values())
        return [set(np.flatnonzero(row > 1e-3)) for row in ends[0][0]]


@BOTH
@pytest.mark.parametrize("slow", [0, 2])
def test_a_site_that_leaves_a_fold_late_holds_up_nobody(topology, slow, caplog):
    class Saving(Folds):
        async def before_leaving(self, group, fold):
            await asyncio.sleep(3 * (group.index == slow))

    folds = Saving().run(topology)
    assert folds.check(1, SITES) == [{*range(SITES)}] * ROUNDS
    assert max(end for *_, end in folds.ends[1].values()) < 2 * ROUNDS * ROUND_SECONDS + 40
    assert not [each for each in caplog.records if each.levelname == "WARNING"]


@BOTH
def test_a_site_that_has_missed_an_end_gets_it_in_the_next_run(topology, tmp_path):
    folds = Folds().run(topology | outage(tmp_path, f"{LATE},15,0", f"{LATE},200,1"), folder=tmp_path / "run")
    assert LATE not in folds.check(0, SITES - 1)[-1]
    assert folds.check(1, SITES) == [{*range(SITES)}] * ROUNDS
    [stored] = p2pfl.load_run(tmp_path / "run" / f"site-{LATE}" / "state" / "courses" / "fold-0").values()
    assert np.array_equal(stored, folds.ends[0][0][0])


def test_a_site_that_restarts_is_still_awaited_after_the_goodbye_of_a_finished_run(tmp_path, monkeypatch):
    leaves = Peer.leaves
    awaited = []  # the times of the goodbyes that count as a loss

    def noting(peer, connection, reason):
        leaves(peer, connection, reason)
        if peer.lost_at is not None:
            awaited.append(now())

    monkeypatch.setattr(Peer, "leaves", noting)

    class Saving(Folds):
        async def before_leaving(self, group, fold):
            await asyncio.sleep(2)  # long enough to link with the server, which is in the next run

    folds = Saving().run(STAR | outage(tmp_path, f"{LATE},45,0", f"{LATE},47,1"), folder=tmp_path / "run")
    assert len(awaited) == 1 and 47 < awaited[0] <= folds.trainings[LATE][-1]
    assert folds.check(1, SITES) == [{*range(SITES)}] * ROUNDS


@pytest.mark.parametrize("first", [0, 15])
def test_a_site_that_has_missed_whole_runs_catches_up(first, tmp_path):
    """Gossip begins no run without all sites."""

    class Lasting(Folds):
        async def train(self, group):
            await asyncio.sleep(ROUND_SECONDS if group._options.run != "fold-2" else 400)

    trace = outage(tmp_path, f"{LATE},{first},0", f"{LATE},300,1")
    folds = Lasting(3).run(STAR | trace | {"course.min_clients": SITES - 1}, folder=tmp_path / "run")
    assert all(LATE not in sites for sites in folds.check(1, SITES - 1))
    assert LATE in folds.check(2, SITES)[-1]
    [stored] = p2pfl.load_run(tmp_path / "run" / f"site-{LATE}" / "state" / "courses" / "fold-1").values()
    assert np.array_equal(stored, folds.ends[1][0][0])


@pytest.mark.parametrize("again", [0, 1])
def test_any_one_script_that_is_started_again_gives_a_late_site_its_end(again, tmp_path, caplog):
    waits = []

    class Again(Folds):
        async def fold(self, fold):
            start = ScriptStart.current()
            if start.plan.index == LATE and now() > 400:
                asyncio.get_running_loop().call_at(1000, lambda: waits.extend(start.waits()))
            await super().fold(fold)

        async def site(self):
            await super().site()
            if simulated_host().plan.index != LATE:
                await asyncio.sleep(1200 - now())  # a simulation starts no site once most scripts have returned
            if simulated_host().plan.index == again:
                await super().site()

    folds = Again().run(RING | outage(tmp_path, f"{LATE},40,0", f"{LATE},500,1"))
    assert LATE not in folds.check(1, SITES - 1)[-1] and folds.ends[1][LATE][2] < 1260
    assert max(folds.trainings[LATE]) < 40 and "continues alone" not in caplog.text
    assert any("start any one of their scripts again" in each.sentence for each in waits)


def test_such_a_script_stays_until_a_slow_site_has_all_runs(tmp_path):
    class Restored(Folds):
        """One site has got back a folder from before its runs."""

        async def site(self):
            await super().site()
            await asyncio.sleep(300 - now())
            index = simulated_host().plan.index
            if index == LATE:
                shutil.rmtree(tmp_path / f"site-{LATE}" / "state" / "courses")
            for fold in range(self.folds * (index in (0, LATE))):
                await asyncio.sleep(200 * (index == LATE and fold > 0))
                await self.fold(fold)

    folds = Restored(3).run(RING, folder=tmp_path)
    assert all(folds.check(fold, SITES) for fold in range(3))
    assert 700 < folds.ends[2][LATE][2] < 780 and folds.ends[2][0][2] < 780 and max(folds.trainings[LATE]) < 300


@pytest.mark.parametrize(
    "more", [{}, {"unmasked": True, "course.robust.rule": "self-centered-clipping"}], ids=["masked", "robust"]
)
def test_masked_or_robust_gossip_hands_out_no_model_and_the_site_raises(more, tmp_path):
    folds = Folds()
    folds.may_lack_model = True
    settings = STAR | {"topology.family": "full"} | more | outage(tmp_path, f"{LATE},15,0", f"{LATE},300,1")
    folds.run(settings, folder=tmp_path / "run")
    model, count, _ = folds.ends[0][LATE]
    [stored] = p2pfl.load_run(tmp_path / "run" / f"site-{LATE}" / "state" / "courses" / "fold-0").values()
    assert np.array_equal(stored, model)
    assert count == SITES - 1 and model[0].any() and not model[1].any()
    assert [*folds.errors] == [(0, LATE)] and "lacks a final model" in folds.errors[0, LATE]
    assert folds.ends[1][LATE][1] == SITES


@pytest.mark.parametrize("leaves_by_break", [False, True])
def test_the_first_weights_of_a_site_without_a_round_pass_for_no_result(leaves_by_break, tmp_path):
    async def site():
        try:
            async with p2pfl.Group() as group:
                async for round in group.rounds(np.ones(2, np.float32), 1):
                    await asyncio.sleep(ROUND_SECONDS)
                    round.state += 1
                    await round.average()
                    if leaves_by_break:
                        break
        except p2pfl.RoundsAbandoned:
            return "abandoned"
        await asyncio.sleep(400 - now())
        async with p2pfl.Group(accept="changed_run") as group:  # This start tells the late site of the end.
            async for round in group.rounds(np.ones(2, np.float32), 1):
                await round.average()
        return "finished"

    settings = {"nodes": SITES, **STAR, "topology.family": "full"} | outage(tmp_path, f"{LATE},5,0", f"{LATE},300,1")
    results = p2pfl.simulate(site, settings=settings, folder=tmp_path / "run").results
    assert results == ["abandoned" if index == LATE else "finished" for index in range(SITES)]
    with pytest.raises(ConfigError, match="no trained model"):
        p2pfl.load_run(tmp_path / "run" / f"site-{LATE}" / "state")


def test_a_site_of_gossip_takes_no_end_from_a_node_that_the_run_did_not_have(tmp_path, monkeypatch, caplog):
    def only_hub_at_late_site(home, holders=RunHome.holders):
        return {0: home.facts.hub} if home.facts.seat == LATE else holders(home)

    class Doubting(Folds):
        async def site(self):
            index = simulated_host().plan.index
            async with asyncio.timeout_at(1400):
                await super().site()
            await asyncio.sleep(1200 - now())
            if index == 1:
                await super().site()

    monkeypatch.setattr(RunHome, "holders", only_hub_at_late_site)
    folds = Doubting(1)
    with pytest.raises(TimeoutError):
        folds.run(RING | outage(tmp_path, f"{LATE},15,0", f"{LATE},500,1"))
    assert LATE not in folds.ends[0] and "the loop is skipped" in caplog.text


@BOTH
def test_only_the_sites_of_a_run_get_its_end(topology, tmp_path, monkeypatch):
    refused = []

    class Asking(Folds):
        async def before_leaving(self, group, fold):
            if (group.index, fold) != (LATE, 1):
                await asyncio.sleep(5)  # the hub must still be there
                return
            run = RunHome(group._entry._seat.home.path.with_name("fold-0")).facts.run
            hub = group._entry._seat.meeting.hub
            assert (await hub.ask(AskRunEnd(run))).is_finished and (await hub.ask(FetchFinal(run))).params
            holders = RunHome.holders
            with monkeypatch.context() as patch:  # another site had its seat in that run
                patch.setattr(RunHome, "holders", lambda home: holders(home) | {group._entry._seat.meeting.seat: "x"})
                assert not (await hub.ask(AskRunEnd(run))).is_finished
                for request in (FetchFinal(run), FetchResults(run), FetchRecord(run, 0)):
                    with pytest.raises(RemoteError):
                        await hub.ask(request)
                    refused.append(request)

    Asking().run(topology)
    assert len(refused) == 3


def test_a_free_seat_of_a_finished_run_is_only_for_a_site_that_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(FinishedRuns, "_is_trial", False)
    trace = outage(tmp_path, f"{LATE},0,0", f"{LATE},80,1")
    with pytest.raises(ConfigError, match="fold-0"):
        Folds(5).run(STAR | trace | {"course.min_clients": SITES - 1})


@pytest.mark.parametrize("patience", [7200, math.inf])
def test_a_star_goes_on_at_once_after_all_sites_have_restarted(patience, tmp_path):
    class Unequal(Folds):
        async def train(self, group):
            await asyncio.sleep(10 if group.index < 2 else 40)

    restarts = outage(tmp_path, *(f"{site},{change}" for change in ("65,0", "100,1") for site in range(SITES)))
    folds = Unequal(1, patience).run(STAR | restarts)
    assert folds.check(0, SITES) == [{*range(SITES)}] * ROUNDS and folds.ends[0][0][2] < 200


def test_a_call_that_the_others_skip_after_a_lost_mean_raises(monkeypatch):
    losses = [True]

    def close_reveals(self, close=Aggregator.close_reveals):
        if losses and losses.pop():
            raise AggregationAborted("too few shares have come")
        close(self)

    async def site():
        pooled = []
        async with p2pfl.Group() as group:
            async for round in group.rounds(np.zeros(1, np.float32), 1):
                round.state += 1
                await round.average()
                if round.counted or group.index == 0:
                    pooled.append(await group.sum(1))
        return pooled

    monkeypatch.setattr(Aggregator, "close_reveals", close_reveals)
    with pytest.raises(p2pfl.InvalidTree, match="other calls"):
        p2pfl.simulate(site, nodes=4, settings=STAR)


def test_a_server_from_a_backup_learns_the_seats_that_it_has_given_since(tmp_path):
    state, backup = tmp_path / "run" / "server" / "state", tmp_path / "backup"

    class Restored(Folds):
        async def site(self):
            if simulated_host().plan.index == LATE:
                await asyncio.sleep(10)
                shutil.copytree(state, backup)
            async with p2pfl.Group() as group:
                await asyncio.sleep(30 - now())
                if group.index == LATE:
                    shutil.rmtree(state)
                    backup.rename(state)
                await asyncio.sleep(30)
                async with asyncio.timeout(100):
                    rounds = group.rounds(np.zeros((ROUNDS, SITES), np.float32), ROUNDS)
                    async for round in rounds:
                        round.state[round.number, group.index] += 1
                        await round.average()
                    self.ends[0][group.index] = rounds.state, await group.sum(1), now()

    folds = Restored().run(STAR | outage(tmp_path, "server,20,0", "server,40,1"), folder=tmp_path / "run")
    assert folds.check(0, SITES) == [{*range(SITES)}] * ROUNDS


@pytest.mark.parametrize("full", [(0, 20), (5, 15), (15, 100)], ids=["at the start", "in a round", "at the end"])
def test_a_full_disk_does_not_stop_the_server(full, tmp_path, monkeypatch, caplog):
    loops = []

    class Timed(Folds):
        async def site(self):
            loops.append(asyncio.get_running_loop())
            await super().site()

        async def train(self, group):
            await super().train(group)
            await group.sum(1)

    def store(self, name, content, durable, store=Folder._store):
        if "server" in self.path.parts and loops and full[0] <= loops[0].time() < full[1]:
            raise JournalError(f"{name} cannot be written") from OSError(errno.ENOSPC, "No space left on device")
        store(self, name, content, durable)

    monkeypatch.setattr(Folder, "_store", store)
    folds = Timed().run(STAR, folder=tmp_path / "run")
    for fold in range(2):
        assert folds.check(fold, SITES) == [{*range(SITES)}] * ROUNDS
        home = tmp_path / "run" / "server" / "state" / "courses" / f"fold-{fold}"
        [stored] = p2pfl.load_run(home).values()
        assert np.array_equal(stored, folds.ends[fold][0][0]) and len([*home.glob("result-*")]) == 2
    assert "cannot be written" in caplog.text


def test_a_site_waits_for_its_seat_while_the_server_cannot_store_it(tmp_path, monkeypatch, caplog):
    def store(self, name, content, durable, store=Folder._store):
        if self.path.name == "course" and "seats" in name and caplog.text.count("once the disk has room") < SITES:
            raise JournalError(f"{name} cannot be written") from OSError(errno.ENOSPC, "No space left on device")
        store(self, name, content, durable)

    monkeypatch.setattr(Folder, "_store", store)
    assert Folds(1).run(STAR, folder=tmp_path).check(0, SITES) == [{*range(SITES)}] * ROUNDS
    assert "gets its seat once the disk has room" in caplog.text


@pytest.mark.parametrize("course", [{"course.name": "fedprox", "course.mu": 2.0}, {"course.name": "feddyn"}], ids=str)
def test_a_repeated_training_has_the_terms_of_its_algorithm(course, tmp_path):
    async def site():
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        async with p2pfl.Group(patience=math.inf) as group:
            async for round in group.rounds(model, 3, local=[optimizer]):
                for _ in range(3):
                    optimizer.zero_grad()
                    (model.weight - group.index).square().sum().backward()
                    optimizer.step()
                await asyncio.sleep(10 if group.index == 1 else 40)
                await round.average()
        return model.weight.item()

    settings = {"nodes": 4, "train_seconds": 0.01, "unmasked": True, **STAR, **course}
    whole = p2pfl.simulate(site, settings=settings).results
    resumed = p2pfl.simulate(site, settings=settings | outage(tmp_path, "1,65,0", "1,100,1"))
    assert resumed.sites[1].restarts == 1 and resumed.results == pytest.approx(whole, abs=1e-6)


@BOTH
def test_a_site_that_takes_a_missed_end_still_records_what_it_sends(topology, tmp_path, monkeypatch):
    end_late = ScriptSeat._end_late
    records = []

    async def noting(seat, *arguments):
        records.append("closed" if seat.process.board.sent._file.closed else "open")
        await end_late(seat, *arguments)

    monkeypatch.setattr(ScriptSeat, "_end_late", noting)
    Folds().run(topology | outage(tmp_path, f"{LATE},15,0", f"{LATE},200,1"), folder=tmp_path / "run")
    assert set(records) == {"open"}


def test_a_late_site_turns_to_another_one_if_the_first_gives_nothing(tmp_path, monkeypatch):
    finished_for = FinishedRuns._finished_for

    def failing_at_first_site(self, peer, run):
        if self._present.facts.seat == 0:
            raise JournalError("the disk has failed")
        return finished_for(self, peer, run)

    class Again(Folds):
        async def site(self):
            index = simulated_host().plan.index
            async with asyncio.timeout_at(1400):
                await super().site()
            if index != LATE:
                await asyncio.sleep(1200 + 30 * index - now())
            if index in (0, 1):
                await super().site()

    monkeypatch.setattr(FinishedRuns, "_finished_for", failing_at_first_site)
    Again(1).run(RING | outage(tmp_path, f"{LATE},15,0", f"{LATE},500,1")).check(0, SITES - 1)
