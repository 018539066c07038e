"""Hosts pool their held-out metrics by one sum, and never wait long for it."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

import numpy as np
import orjson
import pytest
import torch

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import course_hash, course_text
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.policy.disclosures import barred, leaving
from p2pfl.course.simulation.run import simulate
from p2pfl.course.verdict.judge import Judge
from p2pfl.course.verdict.pooling import MetricsPool, TakePooled
from p2pfl.course.verdict.pooling import _guarded_totals as guarded_totals
from p2pfl.errors import CourseError, RemoteError
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.evaluation.totals import Quality, quality_from, quality_of, totals_of
from p2pfl.node.node import Node
from p2pfl.privacy.policy import Policy
from p2pfl.rounds.election.course_consensus import CourseConsensus
from p2pfl.sums.exact.adder import SumAdder
from p2pfl.sums.known_hosts import HostsUnverified, KnownHosts
from p2pfl.wire.reveals import Reveals
from tests.course.hosting.kit import Sites, course, patients
from tests.end_to_end.process import places
from tests.node.kit import Log, until

pytestmark = pytest.mark.slow
NAMES = ("hub", "a", "b")


def pooled_course(source, n=3, topology=None, person="", metrics=(), **settings):
    tables = {
        "topology": topology or {"n": n},
        "metrics": {"pooled": True, "own": list(metrics)},
        "data": {"standardise": False, "prepare": "alone", "person": person},
    }
    return course(source, course={"server_trains": True, "rounds": 2, **settings}, **tables)


@dataclass
class Host:
    node: Node
    pool: MetricsPool
    judge: Judge
    run: str
    consensus: CourseConsensus | None
    sent: set = field(default_factory=set)

    async def vote(self):
        """Leave the consensus running, as the end of an elected course does."""
        if self.consensus is not None:
            self.consensus.end_course()
            await self.consensus.run(self.node)

    def sending(self, peer, body):
        self.sent.add(body.reveals)

    def received(self, peer, content):
        pass


def different(file, rows):
    """Write a table without equal rows, so that exactly a fifth is held out."""
    return patients(file, rows, pressure=[str(100 + row) for row in range(rows)])


def visits(file, persons):
    """Write a table with nine equal rows for each person."""
    ages, who = np.random.default_rng(len(file.name)).integers(20, 90, persons).repeat(9), np.arange(persons).repeat(9)
    columns = {"age": ages, "pressure": who % 7, "who": who, "diagnosis": who % 2}
    return patients(file, len(who), **{name: [*map(str, cells)] for name, cells in columns.items()})


def rank_perfectly(monkeypatch, rows):
    """Give each site so many held-out rows, half of each class, with right predictions and different scores."""
    labels = np.arange(rows) % 2
    scores = np.linspace(1, 5, rows)[:, None] * np.eye(2)[labels]
    monkeypatch.setattr(Judge, "predictions", Predictions(scores, labels))
    monkeypatch.setattr(Judge, "person_keys", np.arange(rows))


async def nothing(*_):
    """Stands for the journal and the replica, which a consensus without rounds does not need."""


@asynccontextmanager
async def hosts(
    tmp_path, names=NAMES, min_rows=(10, 10, 10), *, strict=False, table=different, late=0, known=None, **settings
):
    """`late`: the number of first hosts whose consensus does not run yet."""
    files = [table(tmp_path / f"{name}.csv", 100) for name in names]
    sites, found = Sites(tmp_path, pooled_course(files[0], len(names), **settings)), []
    async with AsyncExitStack() as stack:
        for name, file, least in zip(names, files, min_rows, strict=False):
            node = await stack.enter_async_context(sites.node(name))
            enrolled = await sites.enrol(node, "" if name == "hub" else file)
            setup, journal = enrolled.setup, enrolled.kept.journal
            judge = Judge(setup, Inline(), setup.model.initial, {}, "never", node.seat)
            floors = Policy(min_rows=least).floors if strict else None
            consensus = None
            if settings.get("coordinator") == "elect":
                consensus = CourseConsensus(journal.run, node.seat, range(len(names)), nothing, nothing)
                node.add(consensus)
            pool = MetricsPool(node, setup, journal, least, floors, consensus, known)
            found.append(Host(node, pool, judge, journal.run, consensus))
            node.dispatch.tap, node.dispatch.expecting = found[-1], False
        await until(lambda: all(host.node.members.at(seat) for host in found for seat in range(len(names))))
        for host in found[late:]:
            await host.vote()
        yield found


async def ends(these, delays=(0, 3, 20)):
    async def end(host, delay):
        await asyncio.sleep(delay)
        return await host.pool.pooled(host.judge)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(end(*pair)) for pair in zip(these, delays, strict=False)]
    return [task.result() for task in tasks]


@pytest.mark.parametrize(("names", "kind"), [(NAMES, Reveals.MASKED_SUMS), (NAMES[:2], Reveals.PLAIN_SUMS)])
async def test_all_sites_get_the_metrics_of_all_rows(tmp_path, names, kind):
    async with hosts(tmp_path, names) as found:
        first, *others = await ends(found)
    exact = quality_of(Predictions.joined([host.judge.predictions for host in found]))
    assert all(each == first for each in others) and (first.sites, first.quality.rows) == (len(names), 20 * len(names))
    assert first.quality.metrics == pytest.approx(exact.metrics, abs=0.02) and first.quality.guessing == exact.guessing
    assert found[1].sent - {Reveals.NOTHING, Reveals.NODE} == {kind}


async def test_hosts_count_the_persons_of_all_sites_and_show_no_counts_of_them(tmp_path):
    async with hosts(tmp_path, table=visits, person="who") as found:
        first, *others = await ends(found)
    rows = Predictions.joined([host.judge.predictions for host in found])
    assert first.quality.interval == pytest.approx(quality_of(rows).interval, abs=0.03) and others == [first] * 2
    assert np.ptp(first.quality.interval) > 2 * np.ptp(quality_from(totals_of(rows), 2).interval)
    assert first.quality.confusion is first.quality.calibration is None


async def test_a_site_with_too_few_rows_sends_no_sum(tmp_path, caplog):
    async with hosts(tmp_path, min_rows=(10, 21, 10)) as found:
        results = await ends(found)
    assert [(each.quality, "min_rows" in each.reason) for each in results] == [(None, n == 1) for n in range(3)]
    assert Reveals.MASKED_SUMS not in found[1].sent
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.parametrize("absent", [0, 2])
@pytest.mark.parametrize(("stops", "seconds"), [(True, 15), (False, 75)])
async def test_nobody_waits_long_for_a_site_that_has_gone_or_hangs(tmp_path, absent, stops, seconds):
    async with hosts(tmp_path) as found:
        gone = found.pop(absent)
        if stops:
            await gone.node.stop()
        async with asyncio.timeout(seconds):
            results = await ends(found)
    assert all(each.quality is None and each.reason for each in results)


@pytest.mark.parametrize(("asker", "masked", "sites"), [(0, False, [0, 1, 2]), (0, False, [1]), (1, True, [0, 1, 2])])
async def test_a_site_refuses_other_sums_than_that_of_its_course(tmp_path, asker, masked, sites):
    async with hosts(tmp_path) as found, asyncio.TaskGroup() as group:
        for host in found[1:]:
            group.create_task(host.pool.pooled(host.judge))
        await asyncio.sleep(1)
        adder = SumAdder(found[asker].node, found[0].run, "verdict", [found[n].node.id for n in sites], masked=masked)
        with pytest.raises(CourseError):
            await adder.total(b"")
    assert not any(host.sent & {Reveals.MASKED_SUMS, Reveals.PLAIN_SUMS} for host in found[1:])


@pytest.mark.parametrize(
    "quality",
    [
        Quality(9, "auc", {"click here": 1.0}, {"auc": 0.5}),
        Quality(9, "auc", {}, {"auc": 0.5}, rare=2),
        Quality(9, "auc", {}, {"auc": 0.5}, confusion=[[9]]),
        Quality(9, "auc", {}, {"auc": 0.5}, confusion=[[10, -1], [0, 0]]),
        Quality(9, "auc", {}, {"auc": 0.5}, calibration=[(0.5, 1e308, 9)]),
    ],
)
async def test_malformed_metrics_are_refused(tmp_path, quality):
    async with hosts(tmp_path) as found:
        with pytest.raises(RemoteError):
            await found[0].node.at(1).ask(TakePooled(quality))


@pytest.mark.parametrize(
    ("tables", "pooling"),
    [
        ({}, "masked"),
        ({"topology": {"n": 3}}, "plain"),
        ({"metrics": {"pooled": False}}, ""),
        ({"privacy": {"mode": "ldp", "epsilon": 8.0}, "course": {"weights": "equal"}}, ""),
    ],
)
def test_sums_leave_only_in_a_course_that_declares_them(tables, pooling):
    terms = terms_of(course("a.csv", data={"prepare": "alone"}, **{"metrics": {"pooled": True}, **tables}))
    assert terms.pooling == pooling
    assert any("held-out" in row.what for row, _ in leaving(terms)) == bool(pooling)
    kinds = {"masked": Reveals.MASKED_SUMS, "plain": Reveals.PLAIN_SUMS}
    assert [name for name, kind in kinds.items() if kind not in barred(Policy(), terms)] == [pooling] * bool(pooling)
    without = terms_of(course("a.csv", data={"prepare": "alone"}, **{**tables, "metrics": {}}))
    assert terms.weaker_than(without, 10) == ["metrics.pooled"] * bool(pooling)


async def run_hosts(tmp_path, config):
    """Run a course to its end on sockets. Only the hub listens, and each seat has the file SEAT.csv."""
    (tmp_path / "course.toml").write_text(course_text(config))
    options = ["--course", str(tmp_path / "course.toml"), "--listen", ":0", *places(tmp_path / "0")]
    options.append("--single-rows")  # 20 held-out rows are too few to be merged
    hub = TrainerNode(*host_command(options))
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        group.create_task(hub.run())
        await until(lambda: hub.node.seat is not None)
        for seat in map(str, range(1, config.topology.n)):
            own = ["--seat", seat, "--data.source", str(tmp_path / f"{seat}.csv"), *places(tmp_path / seat)]
            own.append("--single-rows")
            group.create_task(TrainerNode(*host_command(["--peers", hub.node.addresses[0], *own])).run())


@pytest.mark.sockets
async def test_hosts_with_secure_aggregation_end_with_the_verdict_of_their_simulation(tmp_path):
    ages = [str(row % 7 / 7 + row % 2 / 2) for row in range(100)]
    for seat in range(4):
        patients(tmp_path / f"{seat}.csv", 100, age=ages, pressure=[str(row * seat % 101 / 101) for row in range(100)])
    config = pooled_course(str(tmp_path / "{seat}.csv"), 4, privacy="secagg", server_trains=False)
    await run_hosts(tmp_path, config)
    setup = prepare(config)
    outcome = await asyncio.to_thread(simulate, setup)
    simulated = await Judge(setup, Inline(), outcome.params, {}).verdict()
    for seat in range(4):
        verdict = orjson.loads((tmp_path / f"{seat}/runs/run/report.json").read_bytes())["verdict"]
        assert verdict["scope"] == simulated["scope"] and verdict["quality"]["rows"] == 60
        assert verdict["quality"]["metrics"] == pytest.approx(simulated["quality"]["metrics"], abs=0.02)
        own = [pytest.approx(site, abs=0.02) for site in simulated["comparison"]["sites"] if site["seat"] == seat]
        assert verdict["comparison"]["sites"] == own and len(own) == (seat > 0)


@pytest.mark.sockets
async def test_peers_that_meet_through_the_hub_get_a_pooled_verdict(tmp_path):
    for seat in range(3):
        patients(tmp_path / f"{seat}.csv", 100)
    tables = {"course": {"name": "dpsgd", "rounds": 2, "rejoin_seconds": 300.0}, "topology": {"n": 3}}
    config = course(str(tmp_path / "0.csv"), **tables, metrics={"pooled": True})
    await run_hosts(tmp_path, config)
    for seat in range(3):
        assert (
            orjson.loads((tmp_path / f"{seat}/runs/run/report.json").read_bytes())["verdict"]["quality"]["rows"] == 60
        )


async def test_an_open_course_pools_over_the_sites_that_are_there(tmp_path):
    four = hosts(tmp_path, (*NAMES, "late"), (10,) * 4, topology={"n": 2, "open": True})
    async with four as found, asyncio.TaskGroup() as group:
        tasks = [group.create_task(host.pool.pooled(host.judge)) for host in found]
    rows = sum(host.judge.distinct_rows for host in found)
    assert [(task.result().sites, task.result().quality.rows) for task in tasks] == [(4, rows)] * 4


def five_peers(tmp_path, **settings):
    return hosts(tmp_path, (*NAMES, "c", "d"), (10,) * 5, coordinator="elect", **settings)


async def linked(found):
    for host in found:
        for seat in set(range(len(found))) - {host.node.seat}:
            host.node.dialler.want_peer(host.node.members.at(seat))
    await until(lambda: all(len(host.node.peers) == len(found) - 1 for host in found))
    await until(lambda: all(host.consensus.leadership for host in found[1:]))


def accuracy_in_torch(found):
    """The accuracy of the final model on the held-out rows of these hosts, and the number of the rows."""
    hits = []
    for host in found:
        setup = host.judge.setup
        x, y = setup.dataset.batch(setup.dataset.test_indices)
        w1, b1, w2, b2 = map(torch.tensor, setup.layout.views(host.judge.params.numpy()).values())
        hits.append((torch.relu(x @ w1.T + b1) @ w2.T + b2).argmax(1) == y)
    return torch.cat(hits).double().mean().item(), sum(map(len, hits))


@pytest.mark.pairings
@pytest.mark.parametrize("topology", [None, {"n": 3, "least": 3, "open": True}], ids=["closed", "open"])
@pytest.mark.parametrize(("dead", "after_seconds"), [((), 0), ((0, 1), 0), ((0, 3), 2), ((1, 4), 2)])
async def test_the_survivors_of_an_elected_course_get_the_metrics_of_their_rows(
    tmp_path, topology, dead, after_seconds
):
    async with five_peers(tmp_path, topology=topology) as found:
        await linked(found)
        alive = [host for host in found if host.node.seat not in dead]
        ending = asyncio.create_task(ends(alive, (0.5, 0.5, 1, 1, 1)))
        await asyncio.sleep(after_seconds)  # by then, the others wait for those that die
        for host in (host for host in found if host.node.seat in dead):
            await host.node.stop()
        async with asyncio.timeout(20):
            first, *others = await ending
        scope = (await alive[-1].judge.verdict(first))["scope"]
    seats = sorted(set(range(5)) - set(dead))
    assert others == [first] * len(others) and list(first.seats) == seats
    assert (first.quality.metrics["accuracy"], first.quality.rows) == pytest.approx(accuracy_in_torch(alive))
    if dead or topology:
        assert scope.endswith(", ".join(map(str, seats)))
    else:
        assert scope == "pooled over 5 sites"
    assert not any(Reveals.PLAIN_SUMS in host.sent for host in found)


@pytest.mark.parametrize("privacy", ["plain", "secagg+consistency"])
async def test_peers_with_secure_sums_merge_their_rows_without_a_policy(tmp_path, monkeypatch, privacy):
    rank_perfectly(monkeypatch, 20)
    async with five_peers(tmp_path, privacy=privacy) as found:
        await linked(found)
        results = await ends(found, (0,) * 5)
    assert {each.quality.merged for each in results} == {privacy != "plain"}


async def test_peers_wait_for_a_last_leader_that_waits_for_the_absent(tmp_path):
    async with five_peers(tmp_path, rejoin_seconds=200.0) as found:
        await linked(found)
        results = await ends(found, (0, 0, 200, 0, 0))
    assert [each.sites for each in results] == [5] * 5


async def test_the_leader_adds_and_a_seat_without_rows_is_told(tmp_path):
    async with five_peers(tmp_path, server_trains=False, late=1) as found:
        await linked(found)
        await found[0].vote()
        await asyncio.sleep(5)
        leaders = [host.node.seat for host in found if host.consensus.leads]
        first, *others = await ends(found, (0,) * 5)
    assert [host.node.seat for host in found if Reveals.POOLED in host.sent] == leaders != [0]
    assert others == [first] * 4 and first.seats == (1, 2, 3, 4) and first.quality.rows == 80


async def test_sites_without_a_majority_give_up_soon(tmp_path):
    async with hosts(tmp_path, (*NAMES, "c", "d", "e"), (10,) * 6, coordinator="elect") as found:
        await linked(found)
        for host in found[:3]:
            await host.node.stop()
        async with asyncio.timeout(30):
            results = await ends(found[3:], (1, 1, 1))
    assert all(each.quality is None and "elect" in each.reason for each in results)


@pytest.mark.sockets
async def test_an_elected_course_on_hosts_ends_with_a_pooled_verdict(tmp_path):
    for seat in range(3):
        different(tmp_path / f"{seat}.csv", 100)
    await run_hosts(tmp_path, pooled_course(str(tmp_path / "0.csv"), coordinator="elect"))
    for seat in range(3):
        verdict = orjson.loads((tmp_path / f"{seat}/runs/run/report.json").read_bytes())["verdict"]
        assert verdict["quality"]["rows"] == 60


async def test_two_survivors_send_no_sum(tmp_path):
    async with five_peers(tmp_path) as found:
        await linked(found)
        for host in found[:3]:
            await host.node.stop()
        results = await ends(found[3:], (1, 1))
    assert all(each.quality is None and "three" in each.reason for each in results)
    assert not any(host.sent & {Reveals.MASKED_SUMS, Reveals.PLAIN_SUMS} for host in found)


async def test_a_peer_gets_no_second_total_over_fewer_sites_and_its_own_result_is_not_believed(tmp_path):
    async with five_peers(tmp_path) as found:
        await linked(found)
        ending = asyncio.create_task(ends(found, (9, 0, 0, 0, 0)))
        with pytest.raises(RemoteError):
            await found[4].node.at(1).ask(TakePooled(Quality(9, "auc", {"auc": 1.0}, {"auc": 0.5}), (0, 1, 2, 3, 4)))
        first, *others = await ending
        fewer = SumAdder(found[4].node, found[4].run, "verdict", [host.node.id for host in found[1:]], masked=True)
        with pytest.raises(CourseError, match="another set"):
            await fewer.total(b"")
    assert others == [first] * 4 and first.quality.rows == 100


async def test_a_site_that_forbids_single_rows_merges_its_rows_and_the_verdict_says_so(tmp_path, monkeypatch):
    heard, total = [], SumAdder.total

    async def listening(self, question):
        heard.append(await total(self, question))
        return heard[-1]

    monkeypatch.setattr(SumAdder, "total", listening)
    rank_perfectly(monkeypatch, 20)
    async with hosts(tmp_path, strict=True) as found:
        results = await ends(found)
        lines = (await found[1].judge.verdict(results[1]))["lines"]
    rows = np.array(heard[0].reals["verdict"][-1024:], float).reshape(2, -1).sum(0)
    assert (
        rows[rows > 0].min() >= 10
        and [(each.quality.rows, each.quality.merged) for each in results] == [(60, True)] * 3
    )
    assert any("approximate" in line for line in lines)


@pytest.mark.parametrize(("classes", "visits"), [(2, 1), (2, 4), (4, 1)])
def test_merged_totals_have_enough_persons_behind_each_number_and_nearly_the_same_metrics(classes, visits):
    rng, totals, parts = np.random.default_rng(0), [], []
    for _ in range(3):
        logits = rng.normal(0, 2, (300, classes)).repeat(visits, 0) - 3 * (np.arange(classes) == 3)
        parts.append(Predictions(logits, (logits + rng.gumbel(size=logits.shape)).argmax(1)))
        totals.append(totals_of(parts[-1], 10, np.arange(300).repeat(visits)))
        said, by_bin = totals[-1][2 + classes :][:classes], totals[-1][2 + 3 * classes :].reshape(-1, 2, 512).sum(1)
        assert min(said[said > 0].min(), by_bin[by_bin > 0].min()) >= 8 * visits + 2  # two may be split
        assert classes > 2 or said[1] in by_bin[0, ::-1].cumsum()
    exact = quality_of(Predictions.joined(parts), ["auc"]).metrics
    merged = quality_from(sum(totals), classes, ["auc"], trusts_accuracy=classes > 2).of_merged_rows().metrics
    assert merged == pytest.approx({name: exact[name] for name in ("auc", "accuracy")}, abs=0.02)


@pytest.mark.parametrize(("rows", "is_pooled"), [(16, False), (40, True)])
async def test_merging_must_not_falsify_the_auc_of_a_small_site(tmp_path, monkeypatch, rows, is_pooled):
    """With 16 rows, each site would have one group, and the pooled AUC would be 0.5."""
    rank_perfectly(monkeypatch, rows)
    async with hosts(tmp_path, strict=True) as found:
        results = await ends(found)
    if is_pooled:
        assert all(each.quality.metrics["auc"] == 1 for each in results)
    else:
        assert all(each.quality is None and "falsify the AUC" in each.reason for each in results)


@pytest.mark.smoke
def test_a_site_that_forbids_single_rows_leaves_an_extreme_label_out():
    labels = np.sin(np.arange(40.0))[:, None]
    usual = guarded_totals(Predictions(0 * labels, labels), np.arange(40), 10)
    labels[0] = 1e6
    extreme = guarded_totals(Predictions(0 * labels, labels), np.arange(40), 10)
    assert (usual[0], int(extreme[0]), extreme[0] % 1 > 0) == (40, 39, True) and extreme[1:] == pytest.approx(usual[1:])
    assert not len(guarded_totals(Predictions(0 * labels[:10], labels[:10]), np.arange(10), 10))


@pytest.mark.parametrize(("sizes", "is_pooled"), [((9, 8, 8), False), ((20, 20, 9), False), ((20, 20, 2), True)])
async def test_a_site_refuses_if_merging_would_falsify_the_accuracy(tmp_path, monkeypatch, sizes, is_pooled):
    def three_classes(file, rows):
        columns = {"pressure": [str(100 + row) for row in range(rows)], "diagnosis": [*"abc" * rows][:rows]}
        return patients(file, rows, **columns)

    labels = np.arange(3).repeat(sizes)
    monkeypatch.setattr(Judge, "predictions", Predictions(5 * np.eye(3)[labels], labels))
    monkeypatch.setattr(Judge, "person_keys", np.arange(len(labels)))
    async with hosts(tmp_path, strict=True, table=three_classes) as found:
        results = await ends(found)
    if is_pooled:
        assert all(each.quality.metrics["accuracy"] >= 0.95 for each in results)
    else:
        assert all(each.quality is None and "min_rows" in each.reason for each in results)


async def pooled_verdict(tmp_path, monkeypatch, said, labels):
    """The pooled result and the lines of three strict sites, each with these predicted and true classes."""
    classes = max(said) + 1

    def table(file, rows):
        columns = {"pressure": [str(100 + row) for row in range(rows)], "diagnosis": [*"abc"[:classes] * rows][:rows]}
        return patients(file, rows, **columns)

    monkeypatch.setattr(Judge, "predictions", Predictions(5 * np.eye(classes)[said], labels))
    monkeypatch.setattr(Judge, "person_keys", np.arange(len(labels)))
    async with hosts(tmp_path, strict=True, table=table, metrics=["f1", "precision", "recall"]) as found:
        results = await ends(found)
        return results[1], (await found[1].judge.verdict(results[1]))["lines"]


@pytest.mark.parametrize(
    ("sizes", "shown"),
    [
        ((200, 9), {"auc"}),
        ((99, 1), {"auc"}),
        ((20, 10), {"auc", "accuracy", "f1", "precision", "recall"}),
        ((20, 20, 2), {"auc", "accuracy"}),
    ],
)
async def test_metrics_that_hidden_predictions_would_falsify_are_left_out(tmp_path, monkeypatch, sizes, shown):
    labels = np.arange(len(sizes)).repeat(sizes)
    result, lines = await pooled_verdict(tmp_path, monkeypatch, labels, labels)
    assert result.quality.metrics.keys() == shown
    assert any("left out" in line and "min_rows" in line for line in lines) == (min(sizes) < 10)
    assert ("accuracy" in lines[0]) == ("accuracy" in shown)
    if min(sizes) >= 10:
        assert result.quality.metrics == dict.fromkeys(shown, 1.0)


@pytest.mark.smoke
async def test_nothing_is_pooled_if_hidden_predictions_leave_no_metric(tmp_path, monkeypatch):
    result, _ = await pooled_verdict(tmp_path, monkeypatch, np.arange(2).repeat((20, 9)), np.zeros(29, np.int64))
    assert result.quality is None and "min_rows" in result.reason


def test_totals_tell_that_predictions_are_hidden_but_not_how_many_or_whether_they_are_right():
    labels = np.arange(2).repeat(20)
    counts = [
        totals_of(Predictions(np.eye(2)[np.isin(np.arange(40), rows) * 1], labels), 10)[:8].tolist()
        for rows in ([0], [39], range(15, 24))
    ]
    assert counts == [counts[0]] * 3


@pytest.mark.parametrize(("listed", "falls_back"), [(3, False), (2, False), (2, True)])
async def test_a_peer_pools_only_with_three_known_hosts_or_warns(tmp_path, listed, falls_back):
    async def known(node, round):
        return KnownHosts(frozenset(host.node.id for host in found[:listed]), 4, frozenset() if falls_back else None)

    async with hosts(tmp_path, coordinator="elect", known=known) as found:
        await linked(found)
        log = Log(found[1].node)
        await ends(found)
    assert (Reveals.MASKED_SUMS in found[1].sent) == (listed == 3 or falls_back)
    assert any(isinstance(event, HostsUnverified) for _, event in log.events) == falls_back


@pytest.mark.sockets
async def test_hosts_bind_their_masks_to_their_course_and_count_the_hosts_of_the_sum(tmp_path, monkeypatch):
    check, found = MetricsPool._check_hosts, []

    async def noting(pool, sites):
        found.append((pool._floors.terms, type(await pool._known_hosts(pool._node, 0))))
        await check(pool, sites)

    monkeypatch.setattr(MetricsPool, "_check_hosts", noting)
    for seat in range(3):
        different(tmp_path / f"{seat}.csv", 100)
    config = pooled_course(str(tmp_path / "{seat}.csv"), 3, privacy="secagg+consistency", coordinator="elect")
    await run_hosts(tmp_path, config)
    assert found == [(course_hash(config), KnownHosts)] * 3
    assert orjson.loads((tmp_path / "1/runs/run/report.json").read_bytes())["verdict"]["quality"]["rows"] == 60
