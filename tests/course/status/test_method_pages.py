"""The report and the live page of a sweep, in a browser."""

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean

import pytest

from p2pfl.cli.main import main
from p2pfl.cli.view import _stored_routes
from p2pfl.rounds.stopping import Goal
from tests.course.status.browser import Browser, serving
from tests.course.status.test_methods import GOOD, POOR, Output, true_mean, write_method

pytestmark = [pytest.mark.slow, pytest.mark.sockets]


@pytest.fixture
def browser() -> Iterator[Browser]:
    with Browser() as chromium:
        yield chromium


def test_both_pages_show_the_true_means_at_each_width_and_in_print(
    browser: Browser, tmp_path: Path, capsys: Output
) -> None:
    sweep, file = tmp_path / "table", tmp_path / "report.html"
    methods = {"scaffold with a long label, lr=0.05, momentum=0.9": GOOD, "fedavg": POOR}
    for name, ends in methods.items():
        write_method(sweep / name, ends)
    assert main(["report", str(sweep), "--html", str(file)]) == 0
    terminal = capsys.readouterr().out
    assert re.findall(r"\d\.\d+ ± \d\.\d+", terminal) == [*map(true_mean, methods.values())]
    with serving(_stored_routes([sweep], Goal(), "")) as live:
        for address in (file.as_uri(), f"{live}#run=table"):
            for width, media in ((360, "screen"), (768, "screen"), (1280, "screen"), (680, "print")):
                browser.get("about:blank")
                browser.screen(width)
                browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"media": media})
                browser.get(address)
                browser.sees("h1", "beats fedavg on accuracy in every seed")
                assert browser.each("h1")[0] in terminal
                rows = browser.each(".wide tbody tr", "[...it.cells].map((cell) => cell.textContent.trim())")
                assert rows == [[name, true_mean(ends), "3", "4"] for name, ends in methods.items()]
                assert max(browser.each("h1, figure, .wide td", "it.getBoundingClientRect().right")) <= width
                assert not any(browser.each("html, .wide", "it.scrollWidth > it.clientWidth"))
                check_bands(browser, [*methods.values()])
    assert browser.errors() == []


def check_bands(browser: Browser, methods: Sequence[Sequence[float]]) -> None:
    """In the first chart, each method has its own colour, and its line and band end at the true values."""
    colour = "getComputedStyle(it).color"
    keys = browser.each(".key .curve", colour)
    assert len(set(keys)) == len(methods)
    tops, values = [], []
    for kind, summary in (("curve", fmean), ("band", max)):
        assert browser.each(f"figure:first-of-type .{kind}", colour) == keys
        tops += browser.each(f"figure:first-of-type .{kind}", "it.getBBox().y")
        values += map(summary, methods)
    scale = (tops[1] - tops[0]) / (values[1] - values[0])
    assert tops == pytest.approx([tops[0] + scale * (value - values[0]) for value in values], abs=0.3)
