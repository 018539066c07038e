"""The live page in Chromium, behind the real routes."""

import math
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from selenium.webdriver import ActionChains, Keys

from p2pfl.course.status.stored_group import FolderStatus
from p2pfl.course.status.stored_runs import runs_answer
from p2pfl.host.monitoring.elements import TextTable
from p2pfl.host.monitoring.routes import live_routes
from p2pfl.host.monitoring.status import (
    BudgetStatus,
    CurvePoint,
    GroupSummary,
    MemberChange,
    MemberStatus,
    NodeStatus,
    PeerSummary,
    Phrase,
    PrivacyAnswer,
    PrivacyStatus,
    TroubleRow,
    Turnover,
)
from p2pfl.journal.sent import SentItem
from p2pfl.tables.results.drawings import drawn
from p2pfl.tables.results.shown import Bars, Estimate, ForestPlot, ShownResult, StepCurve, StepCurves
from tests.course.runs.test_job_labels import week
from tests.course.status.browser import Browser, serving
from tests.course.status.group_folders import HOSTILE, write_runs
from tests.course.status.run_folders import two_runs

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True), pytest.mark.xdist_group("browser")]

NOW = 3 * 3600 + 12 * 60.0
SENT = [
    SentItem(time=60.0 * n, round=n, what="update", to=["hub"], bytes=2_100_000, epsilon=n) for n in range(9, 0, -1)
]
BOX = "it.getBoundingClientRect().toJSON()"
Show = Callable[..., NodeStatus]


def member(seat: int, state: str = "here", **fields: Any) -> MemberStatus:
    usual = {"name": f"node-{seat}", "link": "none" if state == "missing" else "direct", "took_part": [(1, 3)]}
    return MemberStatus(seat=seat, state=state, **(usual | fields))


def running(**fields: Any) -> NodeStatus:
    usual = {
        "view": "server", "state": "running", "round": 4, "rounds": 10, "here": 2, "expected": 5,
        "sentence": [Phrase("Round 4 without "), Phrase("Tartu", urgent=True)],
        "round_text": "2 of 5 updates are here.",
        "troubles": [TroubleRow(key="5", kind="missing", title="Tartu is gone", command="p2pfl doctor")],
        "members": [
            member(1, weight=400), member(2, "sending", progress=0.5, weight=100), member(3, "training"),
            member(4, link="relayed", carrier="node-1", carrier_seat=1),
            member(5, "missing", name="Tartu", since=NOW - 1020, took_part=[(1, 2)], missed=[(3, 3)]),
        ],
        "curve": [CurvePoint(n, 0.3 * n, 0.2 * n, 0.32 * n) for n in (1, 2, 3)],
        "privacy": PrivacyStatus(budget=BudgetStatus(spent=9, limit=12, earlier=3), sent=SENT[:2], sent_count=9),
    }  # fmt: skip
    return NodeStatus(time=NOW, **(usual | fields))


@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    with Browser() as browser:
        yield browser


@pytest.fixture
def browser(chromium: Browser) -> Iterator[Browser]:
    chromium.screen()
    yield chromium
    chromium.get("about:blank")
    assert chromium.errors() == []


@pytest.fixture
def show(browser: Browser, tmp_path: Path) -> Iterator[Show]:
    """Opens the page with a status, as a remote reader with a token. Changes of that status reach the page."""
    shown: list[NodeStatus] = []
    runs = partial(runs_answer, tmp_path)
    with serving(live_routes(lambda: shown[-1], runs, lambda run, skip: SENT[skip:], "a+b", local=False)) as url:

        def open_page(**fields: Any) -> NodeStatus:
            shown.append(running(**fields))
            browser.get(f"{url}?token=a%2Bb")
            browser.sees("h2", "Has left this host")
            return shown[-1]

        yield open_page


def polar(browser: Browser, selector: str) -> list[tuple[float, float]]:
    """The distance of marks from the middle of "This round", and their direction."""
    boxes = browser.each("#round .picture", BOX) + browser.each(f"#round {selector}", BOX)
    (x0, y0), *centres = ((box["x"] + box["width"] / 2, box["y"] + box["height"] / 2) for box in boxes)
    return [(math.hypot(x - x0, y - y0), math.atan2(y - y0, x - x0)) for x, y in centres]


def test_a_group_shows_who_is_awaited_and_why_a_host_is_left_out(browser: Browser) -> None:
    stranger = member(-1, "missing", name="<b>west</b>", note="another run", left_out=True, took_part=[])
    members = [member(0, "unknown", leads=True), member(1, "unknown", awaited=True), stranger]
    peers = PeerSummary(leader=0, alive=2, may_fail=0, quorum=2, fewest=1)
    status = running(view="none", members=members, peers=peers, group=GroupSummary(is_member=True, unit="step"))
    with serving(live_routes(lambda: status, None)) as url:  # the node of a group offers no stored runs
        browser.get(url)
        browser.sees("h2", "Has left this host")
    assert {"leads", "awaited", "<b>west</b>", "another run"} <= set(browser.each("#round text", "it.firstChild.data"))
    assert "step" in browser.each("#history text")
    assert len(browser.each(".peer.lagging")) == 1
    assert not browser.each("nav.tabs, b")


def test_dots_show_progress_weight_and_carrier(browser: Browser, show: Show) -> None:
    show()
    here, relayed, sending, training = polar(browser, ".dot")  # a relayed node follows its carrier
    assert here[0] < training[0] and sending[0] == pytest.approx((here[0] + training[0]) / 2, abs=1)
    assert relayed[1] == pytest.approx(here[1], abs=0.01) and relayed[0] > here[0]
    heavy, _, light, _ = browser.each("#round .dot", "it.r.baseVal.value")
    assert heavy**2 == pytest.approx(4 * light**2)
    texts = {text.replace("through", "via").replace(" for", "") for text in browser.each("#round text")}  # any font
    assert {"sending, 50 %", "via node-1", "gone 17 min"} <= texts
    assert browser.each("h1 .urgent") == browser.each("#history text.urgent") == ["Tartu"]
    assert {"0.900", "0.600 lowest tenth"} <= set(browser.each("#history text"))
    assert browser.each("#history .row", "it.querySelectorAll('.past').length") == [3, 3, 3, 3, 2]
    assert browser.each(".budget :is(.now, .past)", "it.getAttribute('width')") == ["75%", "25%"]
    assert browser.each("#round .picture", "it.ariaLabel") == ["2 of 5 updates are here."]
    browser.sees("#round .picture", "2of 5 came in")
    assert browser.each("#round tbody tr > *")[:2] == ["Tartu", "gone for 17 min"]


def test_a_follower_draws_all_peers_on_one_circle(browser: Browser, show: Show) -> None:
    members = [
        member(0, "idle", leads=True), member(1, own=True, link="none"), member(2, "idle", slow=True),
        member(3, "missing", since=NOW - 30),
    ]  # fmt: skip
    show(view="client", members=members, peers=PeerSummary(leader=0, alive=3, may_fail=0, quorum=3, fewest=3))
    distances = [distance for distance, _ in polar(browser, ":is(.peer, .cross)")]
    assert distances == pytest.approx([distances[0]] * 4, abs=1)
    states = ["node-3", "gone for 30 s", "node-0", "leads", "this node", "alive", "node-2", "slow"]
    assert browser.each("#round tbody tr > *") == states
    assert {"leads", "slow", "of 4 alive"} <= set(browser.each("#round text"))
    assert len(browser.each("#history .row")) == 4


def test_a_node_that_left_between_rounds_is_crossed_out_only_for_the_next_one(browser: Browser, show: Show) -> None:
    members = [member(1, took_part=[(1, 4)]), member(2, "missing", took_part=[(1, 4)])]
    show(members=members, state="waiting", here=2, expected=2)
    assert browser.each("#round .count") == ["1"] and len(browser.each("#round .dot")) == 1
    [cross] = browser.each("#history .cross", BOX)
    assert cross["left"] > max(box["right"] for box in browser.each("#history .past", BOX))


def test_the_keyboard_reaches_everything_and_updates_keep_its_place(browser: Browser, show: Show) -> None:
    status = show()
    browser.set_permissions("clipboard-read", "granted")
    browser.press(Keys.TAB * 3, Keys.ENTER)
    browser.until(lambda: browser.execute_script("return navigator.clipboard.readText()") == "p2pfl doctor")
    browser.press(Keys.TAB, Keys.RIGHT * 3)
    browser.sees("#round .values", "node-2: sending, 50 %, 20 % of the weight")
    browser.press(Keys.TAB, Keys.END, Keys.LEFT)
    browser.sees("#history .values", "Round 3: accuracy 0.900 (tenths: 0.600 to 0.960), 4 took part, without Tartu")
    browser.press(Keys.TAB, Keys.ENTER, Keys.TAB, Keys.TAB)
    status.troubles, status.detail = [], "All is well"
    browser.sees(".detail", "All is well")
    assert browser.each("details[open] :focus") == ["7 more"] and not browser.each(".troubles")
    browser.press(Keys.ENTER)
    browser.sees("details th", "00:01:00")
    assert browser.each("details td:nth-child(2)") == list("987654321")
    assert browser.each("details tr:last-child td") == ["1", "update", "hub", "2.1 MB", "1.00"]


def test_screen_readers_hear_who_is_missing_but_not_each_round(browser: Browser, show: Show) -> None:
    status = show()
    status.round, status.sentence = 5, [Phrase("Round 5")]
    browser.sees("h1", "Round 5")
    assert browser.each("[aria-live=polite]") == ["Round 4 without Tartu"]
    status.members[4].state = "training"
    browser.sees("[aria-live=polite]", "Round 5")


def test_names_stay_text_and_are_whole_when_pointed_at(browser: Browser, show: Show) -> None:
    name = "</script><i>a name that is much too long</i>"
    show(
        run=name,
        sentence=[Phrase(name)],
        members=[member(1, name=name)],
        troubles=[TroubleRow(key="", kind="warning", title=name, command=name)],
        privacy=PrivacyStatus(left=PrivacyAnswer(name, name)),
    )
    assert not browser.each("i") and browser.each("h1") == browser.each("main code") == [name]
    assert len(browser.each("#round .name", "it.firstChild.data")[0]) <= 24
    ActionChains(browser).move_to_element(browser.find_element("css selector", "#round .dot")).perform()
    browser.sees("#round .values", name)
    ActionChains(browser).move_to_element(browser.find_element("css selector", "header")).perform()
    browser.execute_script("try { document.querySelector('h1').innerHTML = arguments[0] } catch {}", name)
    assert not browser.each("i") and "TrustedHTML" in "".join(browser.errors())


def test_statistics_take_the_place_of_the_pictures(browser: Browser, show: Show) -> None:
    tables = [TextTable("Categories", ["column", "value", "rows"], [["town", "<i>Ulm</i>", "<10"]])]
    show(state="finished", result=drawn(ShownResult("60 rows of 3 sites", "The legend.", ["<i>a note</i>"], tables)))
    assert browser.each(".statistics h2") == ["Categories"]
    assert browser.each(".statistics td") == ["<i>Ulm</i>", "<10"]
    assert browser.each(".verdict li") == ["<i>a note</i>", "The legend."]
    assert not browser.each("i") and not browser.each("#history")


@pytest.mark.parametrize("width", [360, 1280])
def test_the_pictures_of_a_result_fit_the_page(browser: Browser, show: Show, width: int) -> None:
    name = "<i>" + "a long name" * 12
    pictures = [
        ForestPlot("Estimates", "odds ratio", [Estimate(name, 2, 0.5, 10)], ratios=True),
        StepCurves("Survival", "days", [StepCurve(name, [10, 40], [0.5, 0.5], [0.25, 0.25], [0.75, 0.75])]),
        Bars("Importance", {name: 3, "age": 1}),
    ]
    browser.screen(width)
    show(state="finished", result=drawn(ShownResult("60 rows", pictures=pictures)))
    (lane, *_), (interval,), (plot,), (band,), (long, short) = (
        browser.each(each, BOX) for each in (".lane", ".interval", ".steps > svg", ".band", ".bar")
    )
    assert interval["width"] == pytest.approx(lane["width"], abs=3) and lane["width"] > 250
    assert (band["width"], band["height"]) == pytest.approx((plot["width"], 0.75 * plot["height"]), abs=3)
    assert long["width"] == pytest.approx(3 * short["width"], abs=1) and short["width"] > 30
    assert browser.each("html", "it.scrollWidth") == [width] and not browser.each("i")


def test_a_thousand_nodes(browser: Browser, show: Show) -> None:
    members = [member(n, "here" if n < 800 else "training" if n < 988 else "missing") for n in range(1000)]
    members[0].missed = members[-1].missed = [(2, 3)]
    show(members=members)
    here, training, missing = (sorted(polar(browser, kind)) for kind in (".here", ".training", ".cross"))
    assert (len(set(here)), len(set(training)), len(missing)) == (800, 188, 12)
    assert here[-1] < training[0] and training[-1] < missing[0]
    assert browser.each("#history .row text") == ["node-999", *(f"node-{n}" for n in range(988, 995)), "4 more"]


def test_crosses_of_a_crowd_do_not_cover_each_other(browser: Browser, show: Show) -> None:
    show(members=[member(n, "here" if n % 89 else "missing") for n in range(300)])  # these have about one direction
    corners = [(box["x"], box["y"]) for box in browser.each("#round .cross", BOX)]
    assert min(math.dist(a, b) for a, b in combinations(corners, 2)) > 12


@pytest.mark.parametrize(("count", "links"), [(59, 56), (150, 0)])
def test_gossip_has_a_circle_for_each_round_away(browser: Browser, show: Show, count: int, links: int) -> None:
    members = [member(n) for n in range(3)]
    for n in range(3, count):
        members.append(member(n, "unknown", parent=n // 3 - 1, distance=members[n // 3 - 1].distance + 1, took_part=[]))
    show(view="gossip", members=members)
    rings = browser.each("#round .ring", "it.r.baseVal.value")
    assert [at for at, _ in polar(browser, ".node")] == pytest.approx([rings[each.distance] for each in members], abs=1)
    assert len(browser.each(".wire.far")) == links and len(browser.each("#history .row")) == 3


def test_an_update_stops_at_its_edge_server(browser: Browser, show: Show) -> None:
    show(members=[member(1, "training"), member(2, parent=1, distance=2), member(3, "training", parent=1, distance=2)])
    edge, arrived, training = polar(browser, ".dot")
    assert edge < arrived < training


def test_a_client_shows_only_its_own_update(browser: Browser, show: Show) -> None:
    members = [member(1, "unknown"), member(2, "sending", own=True)]
    show(view="client", coordinator=member(0, "idle", name="hub"), members=members)
    assert browser.each("#round text") == ["hub", "coordinator", "this node", "sending"]
    assert browser.each("#history .row text") == ["this node"] and len(browser.each(".dot")) == 1


def test_before_the_start_and_after_the_end(browser: Browser, show: Show) -> None:
    empty = {"members": [], "curve": [], "troubles": [], "rounds": None, "privacy": PrivacyStatus(), "expected": 0}
    status = show(state="starting", round=0, command="p2pfl join x", curve_note="After round 5", **empty)
    assert browser.each("main code") == ["p2pfl join x"] and "After round 5" in browser.each("#history text")
    assert browser.each(".answer") == ["Not known"] * 3 and not browser.each("details, .budget")
    status.members = [member(1, "idle"), member(2, "missing")]
    browser.sees("#round .picture", "1of 2 is here")
    status.curve, status.round, status.state = [CurvePoint(1, -2.0), CurvePoint(100_000, -2.0)], 100_000, "finished"
    browser.until(lambda: browser.each("figure h2") == ["The whole run"])
    assert browser.each("#history .value") == ["-2.000"]


@pytest.mark.pairings
@pytest.mark.parametrize("width", [320, 390, 920, 1280])
@pytest.mark.parametrize("count", [12, 24])
def test_texts_fit_the_screen_and_do_not_overlap(browser: Browser, show: Show, width: int, count: int) -> None:
    browser.screen(width)
    states = ["missing", "training", "here"] * 8
    show(members=[member(n, states[n], name=f"university-hospital-north-{n}") for n in range(count)])
    assert browser.each("html", "it.scrollWidth") == [width]
    assert all(box["left"] >= 0 and box["right"] <= width for box in browser.each("svg text", BOX))
    assert bool(browser.each("#round .name")) == (width > 390)
    for a, b in combinations(browser.each("#round text:not(.count)", BOX), 2):
        across = min(a["right"], b["right"]) - max(a["left"], b["left"])
        assert min(across, min(a["bottom"], b["bottom"]) - max(a["top"], b["top"])) < 4


def test_it_follows_the_wishes_for_dark_and_for_motion(browser: Browser, show: Show) -> None:
    show()
    look = "[getComputedStyle(document.body).backgroundColor, getComputedStyle(it).transitionDuration]"
    assert browser.each(".dot", look)[0] == ["rgb(255, 255, 255)", "0s"]
    browser.screen(scheme="dark", motion="no-preference")
    assert browser.each(".dot", look)[0] == ["rgb(22, 24, 28)", "0.4s"]


def test_it_turns_grey_without_its_node_and_recovers(browser: Browser) -> None:
    with serving(live_routes(partial(running, utc_offset_seconds=3600), list)) as url:
        browser.get(url)
        browser.sees("h1", "Round 4")
    browser.sees("h1", "No answer from this node since 04:12.")
    assert browser.each(".dot", "getComputedStyle(it).fill")[0] == "rgb(92, 92, 92)"
    with serving(live_routes(running, list), urlsplit(url).port):
        browser.sees("h1", "Round 4")


def test_runs_are_listed_opened_and_compared(browser: Browser, show: Show, tmp_path: Path) -> None:
    two_runs(tmp_path)
    show()
    browser.click("[href='#runs']")
    browser.sees("h1", "2 runs")
    browser.click("[href='#run=slow']")
    browser.sees("h1", "0.910 after 4 rounds")
    browser.back()
    browser.sees("h1", "2 runs")
    for selector in ("[aria-label='Compare slow']", "[aria-label='Compare quick']", ".detail a"):
        browser.click(selector)
    browser.sees("h1", "quick gets to 0.9")
    assert len(browser.each("#clients .gain")) == 2 and browser.each("td strong")[0] == "2"
    quick, slow = browser.each(".plumb", "it.getBBox().x")
    assert quick < slow and browser.each("#curves text.middle") == [*"01234", "round"]
    assert browser.each("th a", "it.hash") == ["#run=quick", "#run=slow"]
    browser.click("#curves button:last-child")
    quick, slow = browser.each(".plumb", "it.getBBox().x")
    assert quick > slow, "by traffic, the slow run is there first"
    browser.screen(390)
    browser.until(lambda: browser.each("html", "it.scrollWidth") == [390])
    browser.execute_script("location.hash = 'run=other'")
    browser.sees(".detail", "There is no run 'other' here")


def test_the_command_view_serves_runs_until_ctrl_c(browser: Browser, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "p2pfl", "view", *map(str, two_runs(tmp_path)), "--target", "0.95"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            browser.get(process.stdout.readline().split()[1])
            browser.sees("h1", "Only quick gets to 0.95, in round 3")
            browser.until(lambda: browser.each("nav a") == ["Runs"])
            process.send_signal(signal.SIGINT)
            assert process.communicate(timeout=60)[1] == "" and process.returncode == 0
        finally:
            process.kill()


def test_an_open_course_shows_who_came_and_went(browser: Browser, show: Show) -> None:
    changes = [MemberChange(NOW, 3, "lost", 900_001, "<b>Oslo</b> was lost")]
    former = [member(900_001, "unknown", name="Oslo", took_part=[(1, 2)])]
    turnover = Turnover(title="neighbours", present=1, totals="2 came", changes=changes, former=former)
    show(view="gossip", members=[member(734_015)], turnover=turnover, spectral_gap=0.4321)
    assert browser.each(".turnover .answer") == ["1", "0.432"]
    assert browser.each(".turnover .urgent") == ["<b>Oslo</b> was lost"]
    assert browser.each("#history .row text") == ["Oslo", "node-734015"]


def test_a_groups_page_shows_each_pooled_number_with_its_round_and_who_was_counted(browser: Browser, tmp_path: Path):
    with serving(live_routes(FolderStatus(write_runs(tmp_path) / "runs" / "_b_spoilt"), None)) as url:
        browser.get(url)
        browser.sees("#history .extreme", "1.00e+29 in round 4")
        browser.click("#history svg.picture")
        browser.press(Keys.HOME, Keys.RIGHT, Keys.RIGHT)
        browser.sees("#history .values", "Round 3: loss 1.000, 3 took part, without host3")
        titles = ["loss", "..", HOSTILE, "Members in the mean", "test.accuracy, outside of rounds"]
        assert browser.each("#history option") == titles
        for place, last in enumerate(["0.250", "4.000", "-20.000", "4.000", "0.500"], 1):
            browser.click(f"#history option:nth-child({place})")
            browser.sees("#history text.value", last)
            assert not browser.each("img") and "NaN" not in browser.each("#history", "it.innerHTML")[0]


def test_jobs_are_told_apart_and_their_text_stays_text(browser: Browser, show: Show, tmp_path: Path) -> None:
    jobs = [Path(folder).name for folder in week(tmp_path)]
    show()
    browser.execute_script("location.hash = arguments[0]", "&".join(f"run={job}" for job in jobs))
    browser.sees("li.urgent", 'The sites of "--learning_rate 0.01, mixed code" ran different code')
    assert browser.each("th a")[0] == "--learning_rate 0.003, code b71e55c0, continues 07be"
    browser.click("th a[href='#run=9c41']")
    browser.sees("h1", "Finished after 5 rounds")
    browser.sees("li", "<b>west</b> is an outlier")
    browser.execute_script("location.hash = 'run=aa17'")
    browser.sees("h1", "Unfinished after 0 rounds")
    assert not browser.errors()
