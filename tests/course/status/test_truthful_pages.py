"""In every topology, the page in Chromium has the sites' own names, and the reason why a simulation has failed."""

import asyncio
import re

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.host.monitoring.routes import live_routes
from tests.course.status.browser import serving
from tests.course.status.test_monitoring import NAMES, everywhere, sites  # noqa: F401 - a fixture
from tests.course.status.test_page import browser, chromium  # noqa: F401 - fixtures
from tests.course.status.test_script_pages import viewing
from tests.preloaded import all_forked

# ruff: noqa: F811 - arguments have the names of those fixtures
pytestmark = [
    pytest.mark.slow,
    pytest.mark.sockets(patient=True),
    pytest.mark.xdist_group("browser"),
]


@everywhere
def test_pages_have_the_names_of_the_sites_as_text(browser, sites):
    async def watch():
        await sites.lose_west()
        return [sites.status(name) for name in sites.monitors if name != "west"]

    sites.options["may_be_left_out"] = True
    commands = set()
    for status in sites.run(watch):
        with serving(live_routes(lambda status=status: status, None)) as url:
            browser.get(url)
            browser.sees("#history tbody tr", NAMES[1] if status.name != NAMES[2] else NAMES[2])
            [text] = browser.each("body")
            assert all(name in text for name in NAMES if name != status.name)
            assert not re.search(r"site-\d|seat \d", text)
            assert not browser.each("b", "it.textContent").count("east")
            commands.update(browser.each("code"))
    assert "p2pfl status" in commands


@everywhere
@all_forked
def test_a_simulation_that_fails_on_a_nan_says_so(browser, topology, tmp_path, capsys):
    async def script(bad_round):
        async with p2pfl.Group() as group:
            async for round in group.rounds(np.zeros(2, np.float32), 3):
                round.state = round.state + np.float32(np.nan if round.number == bad_round else 1 + group.index)
                await asyncio.sleep(1)
                await round.average()
                await group.average({"loss": 0.5}, weight=1)

    settings = {} if topology == "peers" else {"topology.family": topology, "unmasked": topology == "ring"}
    p2pfl.simulate(script, arguments=[None], settings=settings, folder=tmp_path / "sound")
    with pytest.raises(p2pfl.errors.P2pflError, match="NaN"):
        p2pfl.simulate(script, arguments=[2], settings=settings, folder=tmp_path / "broken")
    assert main(["status", str(tmp_path / "broken")]) == 0
    assert re.search(r"Failed after 2 rounds.*NaN", capsys.readouterr().out, re.DOTALL)
    with viewing(tmp_path / "broken") as url:
        browser.get(url)
        browser.sees("h1", "Failed after 2 rounds")
        browser.sees("p", "NaN")
    with viewing(tmp_path / "sound", tmp_path / "broken") as url:
        browser.get(url)
        browser.sees("body", '"broken" is unfinished: ')
        [text] = browser.each("body")
        assert "NaN" in text and '"sound" is unfinished' not in text
