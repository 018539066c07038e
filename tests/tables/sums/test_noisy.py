"""A site's budget in a course with noise, with a server and among peers, with crashes, and with false questions."""

from dataclasses import replace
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
from p2pfl.errors import AggregationAborted, ConfigError, CourseError
from p2pfl.journal.journal import Journal
from p2pfl.node.events import RoundStarted
from p2pfl.privacy.noise import Secret
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sums.exact.messages import MaskedSummand, PlainSummand, SiteNote
from p2pfl.sums.protocols.exact import Total
from p2pfl.tables.methods.noisy.survey import CountColumns, CountRows
from p2pfl.tables.sums.method import Question
from tests.tables.methods.noisy.kit import answers_of, dealt, setup_of, study, tables_of
from tests.tables.sums.test_engine import crashing, played, world_of

pytestmark = pytest.mark.slow
FRAME, DATA = study("binomial", 3000, 0)
TIMES = DATA | {"time": "b"}
COURSES = {
    "boost": (DATA, {"rounds": 6}),
    "glm": (DATA, {}),
    "kmeans": (DATA, {"starts": 2}),
    "statistics": (DATA, {"by": "arm"}),
    "kaplan-meier": (TIMES, {"by": "arm"}),
}


def course(name="boost", family="star", **settings):
    data, usual = COURSES[name]
    return setup_of(name, FRAME, data, family=family, **usual | settings)


def posed(content, share, held_out=False):
    return msgspec.msgpack.encode((msgspec.msgpack.encode(content), share, held_out))


@pytest.mark.pairings
@pytest.mark.parametrize("family", ["star", "full"])
@pytest.mark.parametrize("name", COURSES)
def test_all_nodes_get_one_result_from_masked_sums_alone_and_pay_epsilon_once(name, family):
    setup = course(name, family)
    world = world_of(setup)
    world.memory.watch = tap = Wiretap(world.peer_id(0), MaskedSummand, PlainSummand, SiteNote)
    assert len(set(played(world))) == 1
    assert {type(heard.message) for heard in tap.heard} == {MaskedSummand}
    assert [len(account.ledger.charges) for account in setup.budgets.accounts.values()] == [1, 1, 1]
    assert setup.report().epsilon == pytest.approx(1, abs=1e-3)


@pytest.mark.parametrize("name", COURSES)
def test_two_runs_have_other_noise(name):
    assert simulate(course(name)).result != simulate(course(name)).result


def test_two_sites_each_add_all_the_noise():
    tables = tables_of("statistics", DATA, privacy="plain") | {"topology": {"n": 2}}
    with pytest.raises(ConfigError, match=r"course\.privacy"):
        from_mapping(tables)
    tables["privacy"]["mode"] = "ldp"
    setup = prepare(from_mapping(tables), data=dealt(FRAME))
    assert setup.roles(0, Inline())[0].method.noise.honest == 1
    assert msgspec.json.decode(simulate(setup).result)["rows"][0] == pytest.approx(2000, abs=150)


@pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")
@pytest.mark.parametrize(("family", "seat", "round"), [("star", 0, 1), ("star", 0, 4), ("star", 2, 3), ("full", 1, 3)])
def test_a_killed_node_changes_nothing_and_pays_nothing_more(family, seat, round):
    def repeatable():
        tables = tables_of("boost", DATA, family=family, rounds=6)
        tables["privacy"]["deterministic_noise"] = True
        return prepare(from_mapping(tables), data=dealt(FRAME))

    setup = repeatable()
    results, _ = crashing(
        setup, seat, (RoundStarted, round), lambda at, journal: setup.roles(at, Inline(), None, journal)
    )
    assert set(results) == {played(world_of(repeatable()))[0]}
    assert setup.report().epsilon == pytest.approx(1, abs=1e-3)


async def test_a_site_answers_no_more_than_its_budget_even_after_a_restart():
    disk = SimulatedDisk(Random(0))
    site = answers_of(course(), journal=Journal(disk, "run"))[1][0]
    first = await site.answer((), posed(CountRows(), 0.6))
    site = replace(site, journal=Journal(disk, "run"), source=Secret())
    assert (await site.answer((), posed(CountRows(), 0.6))).counts["rows"] == first.counts["rows"]
    for share in (0.5, 0.0, -0.5, float("nan")):
        with pytest.raises(AggregationAborted, match=r"privacy\.epsilon"):
            await site.answer((b"another history",), posed(CountRows(), share))
    await site.answer((), posed(CountColumns(8), 0.4))
    await site.answer((), posed(CountRows(), 1.0, held_out=True))
    with pytest.raises(AggregationAborted, match=r"privacy\.epsilon"):
        await site.answer((), posed(CountColumns(8), 0.01, held_out=True))
    with pytest.raises(AggregationAborted, match="lost its record"):
        await replace(site, journal=None).answer((), posed(CountRows(), 0.1))
    assert len(site.account.ledger.charges) == 1


async def counted(setup, held_out):
    method, sites = answers_of(setup)
    shares = [await site.answer((), posed(CountRows(), 1.0, held_out)) for site in sites]
    return method.noise.decode({"rows": sum(each.counts["rows"] for each in shares)}, 1.0).sums["rows"][0]


async def test_a_person_counts_once_and_on_one_side_of_the_split():
    visits = pl.concat([FRAME.with_row_index("id").with_columns(pl.col("a") + visit) for visit in range(4)])
    setup = setup_of("boost", visits, DATA | {"person": "id"}, 50.0)
    held, others = await counted(setup, True), await counted(setup, False)
    assert held + others == pytest.approx(3000, abs=2) and held == pytest.approx(300, abs=60)
    for site in answers_of(setup)[1]:
        part = site.method.method.held_out(site.table)
        assert not set(site.table.persons[part]) & set(site.table.persons[~part])


def test_a_site_tells_nothing_exact_to_an_adder_that_runs_the_method_without_noise():
    setup = course("statistics")
    exact = replace(setup, config=replace(setup.config, privacy=type(setup.config.privacy)()), budgets=None)
    with pytest.raises(CourseError, match="only sums with noise"):
        played(world_of(setup, lambda seat, compute: (setup if seat else exact).roles(seat, compute)))


@pytest.mark.parametrize("name", COURSES)
async def test_no_row_makes_an_answer_fail(name):
    """A failure would tell of the row without noise."""
    odd = {"a": [1e30, None, -1e30], "b": [-1e30, 1e30, None], "flag": [7, None, 0], "arm": ["new", None, "low"]}
    frame = pl.concat([FRAME, pl.DataFrame(odd | {"y": ["yes", "yes", "no"]})])
    data, settings = COURSES[name]
    method, sites = answers_of(setup_of(name, frame, data, **settings))
    question = method.start()
    while isinstance(question, Question):
        shares = [(await site.answer(question.history, question.content)).counts for site in sites]
        question = method.advance(
            question.state, Total({key: sum(each[key] for each in shares) for key in shares[0]}, {})
        )
    msgspec.json.decode(question, type=method.result)


@pytest.mark.parametrize(
    ("name", "change", "field"),
    [
        ("cox", {}, "privacy.mode"),
        ("forest", {}, "privacy.mode"),
        ("boost", {"privacy": {"unit": "node"}}, "privacy.unit"),
        ("boost", {"privacy": {"clip": 2.0}}, "privacy.clip"),
        ("boost", {"course": {"patience": 3}}, "course.patience"),
        ("boost", {"course": {"rounds": 5000}}, "course.rounds"),
        ("boost", {"data": {"labels": []}}, "data.labels"),
        ("boost", {"data": {"ranges": {}, "categories": {}}}, "data.ranges"),
        ("boost", {"data": {"ranges": {"height": [0, 1]}}}, "height"),
        ("statistics", {"course": {"sites": True}}, "course.sites"),
        ("statistics", {"course": {"by": "y"}}, "data.categories"),
        ("kaplan-meier", {"data": {"time": "b", "ranges": {"a": [0, 1]}}}, "data.ranges"),
        ("glm", {"course": {"site_intercepts": True}}, "course.site_intercepts"),
        ("glm", {"course": {"event": "maybe"}}, "course.event"),
    ],
)
def test_a_course_that_cannot_keep_its_epsilon_is_refused(name, change, field):
    tables = {key: table | change.get(key, {}) for key, table in tables_of(name, DATA).items()}
    with pytest.raises(ConfigError, match=field):
        prepare(from_mapping(tables), data=dealt(FRAME))


@pytest.mark.smoke
def test_texts_in_a_column_with_a_range_are_told_to_the_site_and_refuse_nothing():
    """A refusal would show whether one person's cell is a text."""
    tables = tables_of("boost", DATA | {"ranges": {"arm": [0, 1]}, "categories": {}})
    for table in prepare(from_mapping(tables), data=dealt(FRAME)).tables.values():
        assert np.isnan(table.numbers("arm")).all()
        assert any("'arm'" in note and "count as missing" in note for note in table.notes)
