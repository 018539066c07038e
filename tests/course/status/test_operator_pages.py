"""An operator's pages tell whom a run waits for, who could see an update, and which runs a folder has."""

import asyncio
import json
import shutil
import time
from contextlib import ExitStack

import pytest

from p2pfl.cli.main import main
from p2pfl.cli.view import _stored_routes
from p2pfl.rounds.stopping import Goal
from tests.course.status.browser import serving
from tests.course.status.run_folders import two_runs, write_run
from tests.course.status.test_methods import GOOD, POOR, write_method
from tests.course.status.test_monitoring import ROUND_SECONDS, sites  # noqa: F401 - a fixture
from tests.course.status.test_page import browser, chromium  # noqa: F401 - fixtures
from tests.course.status.test_script_pages import rows_of, viewing
from tests.preloaded import all_forked

# ruff: noqa: F811 - arguments have the names of those fixtures
pytestmark = [
    pytest.mark.slow,
    pytest.mark.sockets(patient=True),
    pytest.mark.xdist_group("browser"),
]
EXPOSED = "the others could see its update"


async def shows(browser, selector, text):
    """Let the run go on until the page has this text. Nodes save their status, and pages ask for it, on real time."""
    deadline = time.monotonic() + 60
    while not any(text in each for each in browser.each(selector)):
        assert time.monotonic() < deadline, browser.each(selector)
        time.sleep(0.5)  # noqa: ASYNC251 - virtual time must stand still meanwhile
        await asyncio.sleep(2)


def open_report(browser, file, *folders):
    """Returns its text."""
    assert main(["report", *map(str, folders), "--html", str(file)]) == 0
    browser.get(file.as_uri())
    return browser.each("body")[0]


def open_view(browser, url, *names):
    browser.get("about:blank")
    browser.get(f"{url}#{'&'.join(f'run={name}' for name in names)}")
    browser.until(lambda: browser.each("figure"))


@pytest.mark.parametrize("topology", ["peers", "star"])
@all_forked
def test_a_site_is_lost_left_out_and_back_and_a_second_run_follows(browser, sites, tmp_path, capsys):
    north, west = tmp_path / "host0/state", tmp_path / "host3/state"
    is_star = sites.topology == "star"
    west_is_back = asyncio.Event()

    async def train(name, round):
        if round == 3:
            await west_is_back.wait()
        return await asyncio.sleep(ROUND_SECONDS, 1)

    async def first_run():
        await asyncio.sleep(2.7 * ROUND_SECONDS)
        await sites.kill("west")
        browser.get(views.enter_context(viewing(north)))
        await shows(browser, "h1", "Round 3 waits for west")
        shutil.copytree(north, tmp_path / "killed", ignore=shutil.ignore_patterns("status.json"))
        for host in range(3):
            assert main(["leave-out", str(tmp_path / f"host{host}/state"), "west"]) == 0
        await shows(browser, "h1", "Round 4")
        sites.start("west")
        await asyncio.sleep(ROUND_SECONDS)
        west_is_back.set()
        await asyncio.wait(sites.tasks.values())

    sites.count, sites.train = 5, train
    with ExitStack() as views:
        sites.options["run"] = "first"
        sites.run(first_run)
        sites.options["run"] = "second"
        sites.count = 1
        sites.run(lambda: asyncio.wait(sites.tasks.values()))
        browser.refresh()
        browser.sees("h1", "after 1 round")
        browser.sees("nav a", "Runs")
        browser.click("[href='#runs']")
        browser.sees("h1", "2 runs")
        assert browser.each("tbody th") == ["second", "first"]

    runs = "courses" if is_star else "runs"
    for site, run in ((north, "first"), (west, "second"), (west, "first")):
        text = open_report(browser, tmp_path / "report.html", site / runs / run)
        is_exposed = (site, run) == (west, "first")
        assert (EXPOSED in text, "the run waits" in text) == (is_exposed, not is_exposed)
    if is_star:
        assert {row[1] for row in rows_of(browser, "figure") if len(row) == 4} == {"hub"}
    capsys.readouterr()
    assert main(["status", str(west / runs / "first")]) == 0
    status = capsys.readouterr().out
    assert EXPOSED in status and "0.5000 in round 5" in status and "round.average" not in status
    if is_star:
        check_other_pages_of_a_star(browser, sites, tmp_path)


def check_other_pages_of_a_star(browser, sites, tmp_path):
    with serving(sites.monitors["north"][0]._routes()) as url:  # the node's own page
        browser.get(f"{url}#runs")
        browser.sees("h1", "2 runs")
        assert browser.each("tbody th") == ["second", "first"]
    with serving(_stored_routes([tmp_path / "killed"], Goal(), "")) as url:
        open_view(browser, url, "killed")
        browser.sees("h1", "0.500 after 2 of 5 rounds")
    with serving(_stored_routes([tmp_path / "host0/state/courses/second"], Goal(), "")) as url:
        open_view(browser, url, "second")
        browser.click("summary")
        assert {row[3] for row in rows_of(browser, "details")} == {"hub"}


@pytest.mark.parametrize(
    ("losses", "report"), [([1, 0.3, 0.32, 9], None), ([1, 0.3], {"divergence": "it has diverged"})], ids=["up", "nan"]
)
def test_a_run_that_blew_up_does_not_lead(browser, tmp_path, losses, report):
    runs = [
        write_run(tmp_path / "wild", losses, metric="loss", report=report),
        write_run(tmp_path / "calm", [1, 0.6, 0.4, 0.33], metric="loss"),
    ]
    sentence = "Only calm gets to loss 0.35 for good, in round 4"
    assert sentence in open_report(browser, tmp_path / "report.html", *runs)
    with serving(_stored_routes(runs, Goal(), "")) as url:
        open_view(browser, url, "wild", "calm")
        assert browser.each("h1") == [sentence]
        assert [row[:2] for row in rows_of(browser, ".wide")] == [["calm", "4"], ["wild", "not kept"]]


def add_losses(root):
    """Give all runs a loss that equals their accuracy, so that the two metrics rank them in opposite orders."""
    for file in root.rglob("metrics.jsonl"):
        rows = [json.loads(line) for line in file.read_text().splitlines()]
        for row in rows:
            row["metrics"]["loss"] = row["metrics"]["accuracy"]
        file.write_text("".join(f"{json.dumps(row)}\n" for row in rows))


def colours(browser):
    return dict(browser.each(".wide tbody th", "[it.textContent, getComputedStyle(it.querySelector('.curve')).color]"))


def test_methods_with_similar_names_differ_and_keep_their_colours_in_each_metric(browser, tmp_path):
    for lr, ends in (("0.05", GOOD), ("0.5", POOR)):
        write_method(tmp_path / "table" / f"scaffold with a long label, lr={lr}, momentum=0.9", ends)
    add_losses(tmp_path)
    good, poor = "scaffold … lr=0.05, …", "scaffold … lr=0.5, …"
    with serving(_stored_routes([tmp_path / "table"], Goal(), "")) as url:
        open_view(browser, url, "table")
        assert browser.each("h1") == [f"{good} beats {poor} on accuracy in every seed"]
        assert browser.each(".run-name", "it.firstChild.data") == [good, poor]
        assert browser.each("#curves option") == ["accuracy", "loss"]
        before = colours(browser)
        browser.click("#curves option:last-child")
        browser.sees("h1", f"{poor} beats {good} on loss")
        assert colours(browser) == before and len({*before.values()}) == 2


def test_named_courses_offer_their_metrics_and_are_not_called_all_that_is_stored(browser, tmp_path):
    runs = two_runs(tmp_path)
    write_run(tmp_path / "third", [0.5])
    add_losses(tmp_path)
    with serving(_stored_routes(runs, Goal(), "")) as url:
        open_view(browser, url, "slow", "quick")
        before = colours(browser)
        browser.click("#curves option:last-child")
        browser.sees("h1", "to loss")
        assert colours(browser) == before
        open_view(browser, url, "slow")
        assert browser.each("#history option") == ["accuracy", "loss"]
        browser.click("#history option:last-child")
        assert browser.each("#history .picture", "it.ariaLabel") == ["loss: 0.910 after round 4."]
        browser.click("[href='#runs']")
        browser.sees("h1", "2 runs are listed")
