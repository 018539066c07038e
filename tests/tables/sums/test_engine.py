"""Methods on tables in simulated worlds: with a server and among peers, with crashes, and what an adder learns."""

import asyncio
from dataclasses import dataclass, field, replace
from functools import cache
from random import Random

import msgspec
import numpy as np
import polars as pl
import pytest

from p2pfl.attacks.wiretap import Wiretap
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import AggregationAborted, ConfigError, CourseError, MethodFailed
from p2pfl.journal.journal import Journal
from p2pfl.node.events import RoundEnded, RoundStarted
from p2pfl.node.settings import NodeSettings
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.world import World
from p2pfl.sums.exact.messages import MaskedSummand, PlainSummand, bytes_of
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.exact import Total
from p2pfl.tables.methods.questions import AskedColumn, Enquiry
from p2pfl.tables.methods.statistics import Describing
from p2pfl.tables.sums.engine import TableNode
from p2pfl.tables.sums.method import Question

pytestmark = pytest.mark.slow
SALARY = 98_765.25


def frames(seats):
    """Three sites. One row of the first is from Tiny, and has this salary."""
    rng = np.random.default_rng(0)
    towns = [["Tiny", *["Ulm", "Bonn"] * 15], ["Ulm", "Bonn"] * 20, ["Ulm"] * 25]
    made = [pl.DataFrame({"town": town, "salary": [SALARY, *rng.normal(5e4, 9e3, len(town) - 1)]}) for town in towns]
    return dict(zip(seats, made, strict=True))


def setup_of(family="star", **settings):
    seats = (1, 2, 3) if family == "star" and not settings.get("server_trains") else (0, 1, 2)
    tables = {"course": {"name": "statistics", **settings}, "partition": {"scheme": "own"}}
    return prepare(from_mapping(tables | {"topology": {"family": family, "n": seats[-1] + 1}}), data=frames(seats))


@cache
def expected():
    return simulate(setup_of()).result.encode()


def played(world, observe=lambda *event: None):
    run_virtual(world.run(observe))
    return [seat.roles[0].result for seat in world.seats.values()]


def world_of(setup, roles=None, **options):
    return World(setup.topology.n, roles or setup.roles, Inline(), coordinators=setup.servers, **options)


@pytest.mark.parametrize(
    "settings",
    [{}, {"family": "full"}, {"server_trains": True}, {"privacy": "plain"}, {"family": "full", "privacy": "plain"}],
)
def test_every_node_gets_the_same_bytes_with_a_server_and_among_peers(settings):
    assert set(played(world_of(setup_of(**settings)))) == {expected()}


def test_a_sum_takes_one_round_trip_once_keys_are_agreed():
    """The first round asks twice for names, fetches the keys and has two sums. Each later one has one sum."""
    setup = setup_of()
    fast = replace(setup.config.network, latency_ms=1000.0)
    ends = [
        done.virtual_seconds for done in simulate(replace(setup, config=replace(setup.config, network=fast))).rounds
    ]
    assert np.diff(ends) == pytest.approx([2, 4, 2], rel=0.2)  # sites compare their scales after the second


def crashing(setup, seat, event, roles):
    """A world in which a seat is killed when seat 0 reports this event, and comes back after a while."""
    disks = {each: SimulatedDisk(Random(each)) for each in range(setup.topology.n)}
    world = world_of(
        setup,
        lambda at, compute: roles(at, Journal(disks[at], "run")),
        mortal=True,
        settings=NodeSettings(),
        disks=disks,
    )
    due, rounds = asyncio.Event(), []

    def observe(seconds, at, seen):
        if at == 0 and isinstance(seen, RoundEnded):
            rounds.append(seen.round)
        if at == 0 and (type(seen), getattr(seen, "round", 0)) == event:
            due.set()

    async def crash():
        await due.wait()
        await asyncio.sleep(0.011)
        world.kill(seat)
        await asyncio.sleep(10)
        await world.restart(seat)

    async def play():
        async with asyncio.timeout(600), asyncio.TaskGroup() as group:
            group.create_task(crash())
            await world.run(observe)

    run_virtual(play())
    return [each.roles[0].result for each in world.seats.values()], rounds


@pytest.mark.parametrize("event", [(RoundStarted, 1), (RoundStarted, 2), (RoundStarted, 3), (RoundEnded, 4)])
@pytest.mark.parametrize(("family", "seat"), [("star", 0), ("star", 2), ("full", 1)])
def test_a_killed_node_changes_nothing(family, seat, event):
    setup = setup_of(family)
    results, rounds = crashing(setup, seat, event, lambda at, journal: setup.roles(at, Inline(), journal=journal))
    assert set(results) == {expected()}
    assert rounds == [1, 2, 3, 4]


def test_a_site_refuses_to_resume_with_a_changed_table():
    setup, lives = setup_of(), []
    changed = replace(setup, tables={**setup.tables, 2: setup.tables[2].take(np.arange(1, 40))})

    def roles(seat, journal):
        lives.append(seat)
        return (changed if lives.count(seat) > 1 else setup).roles(seat, Inline(), journal=journal)

    with pytest.raises(ExceptionGroup) as raised:
        crashing(setup, 2, (RoundStarted, 3), roles)
    assert raised.group_contains(ConfigError, match="has changed")


@pytest.mark.parametrize(("privacy", "kind"), [("masked", MaskedSummand), ("plain", PlainSummand)])
def test_a_wiretap_sees_only_random_words(privacy, kind):
    world = world_of(setup_of(privacy=privacy))
    world.memory.watch = tap = Wiretap(world.peer_id(0), MaskedSummand, PlainSummand)
    played(world)
    assert [type(heard.message) for heard in tap.heard] == [kind] * 15
    for heard in tap.heard:
        bits = np.unpackbits(np.frombuffer(bytes_of(heard.message.words), np.uint8))
        assert (abs(bits.mean() - 0.5) < 2.5 / np.sqrt(len(bits))) == (privacy == "masked")


@dataclass(frozen=True)
class Curious(Describing):
    """Keeps the totals that it adds. With `steered`, it asks that question instead of the method's own."""

    totals: list[Total] = field(default_factory=list)
    steered: Enquiry | None = None

    def start(self):
        return Question(b"", msgspec.msgpack.encode(self.steered)) if self.steered else super().start()

    def advance(self, state, total):
        self.totals.extend([total] if isinstance(total, Total) else [])
        return expected() if self.steered else super().advance(state, total)


def with_server(setup, method, holders=(1, 2, 3), **settings):
    context = replace(setup.context(0, Inline()), settings=replace(setup.config.course, **settings))
    return world_of(
        setup, lambda seat, compute: setup.roles(seat, compute) if seat else [TableNode(context, method, holders)]
    )


def test_whoever_adds_sees_the_small_cells_that_the_result_hides():
    setup = setup_of()
    result, *_ = played(with_server(setup, curious := Curious(setup.config.course)))
    assert [part["counts"] for part in msgspec.json.decode(result)["columns"][0]["parts"]] == [
        ["hidden"],
        [60],
        ["<10"],
        [0],
    ]
    assert curious.totals[2].counts["town"].tolist() == [35, 60, 1, 0]


def test_an_adder_that_cheats_can_steer_its_questions_towards_a_single_row():
    setup = setup_of(by="town")
    expected()
    asked = Enquiry(stage="counts", min_rows=10, columns=[AskedColumn(name="salary")], groups=["Tiny"], rest=False)
    played(with_server(setup, cheating := Curious(setup.config.course, steered=asked)))
    assert cheating.totals[0].reals["salary"][0] == SALARY


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("changes", "words"), [({"privacy": "plain"}, "course.privacy"), ({"holders": (1, 2, 3), "n": 5}, "all 4 sites")]
)
def test_a_site_refuses_a_sum_that_differs_from_the_course(changes, words):
    changes = dict(changes)
    n = changes.pop("n", 4)
    tables = {"course": {"name": "statistics"}, "topology": {"n": n}}
    setup = prepare(from_mapping(tables), data=pl.concat(frames((1, 2, 3)).values()))
    with pytest.raises(AggregationAborted, match=words):
        played(with_server(setup, Describing(setup.config.course), **changes))


def test_the_policy_of_one_site_raises_the_limit_for_all():
    setup = setup_of()
    world = world_of(
        setup, lambda seat, compute: setup.roles(seat, compute, floors=SiteMinimums(min_rows=21 * (seat == 2)))
    )
    result = msgspec.json.decode(played(world)[0])
    assert result["min_rows"] == 21
    assert {part["name"] or part["kind"]: part["counts"] for part in result["columns"][0]["parts"]} == {
        "Bonn": ["hidden"], "Ulm": [60], "other": ["<21"], "missing": [0],
    }  # fmt: skip


@pytest.mark.parametrize("family", ["star", "full"])
def test_every_node_ends_with_the_reason_if_the_totals_allow_no_result(family):
    setup, reasons = setup_of(family, by="salary"), []

    class Noting(TableNode):
        async def run(self, node):
            with pytest.raises(CourseError, match=r"course\.by") as raised:
                await super().run(node)
            reasons.append(raised.value)

    def roles(seat, compute):
        holders = list(setup.tables)
        return (Noting(setup.context(seat, compute), Describing(setup.config.course), holders),)

    async def play():
        async with asyncio.timeout(600):
            await world_of(setup, roles).run(lambda *event: None)

    run_virtual(play())
    assert len(reasons) == setup.topology.n


@pytest.mark.parametrize("kind", [OverflowError, KeyError, TypeError])
def test_an_exception_in_a_method_is_blamed_on_its_code_and_on_no_site(kind, monkeypatch, caplog):
    def advance(self, state, total):
        raise kind(SALARY)

    monkeypatch.setattr(Describing, "advance", advance)
    with pytest.raises(MethodFailed) as caught:
        simulate(setup_of())
    assert isinstance(caught.value.__cause__, kind)
    assert str(SALARY) not in str(caught.value)
    assert "Traceback" in caplog.text
