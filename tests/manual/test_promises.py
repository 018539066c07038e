"""Checks the pages on privacy and threats: every promise names a test, and defaults are those of the code."""

import re
import tomllib
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path

import pytest

from p2pfl.errors import ConfigError
from p2pfl.privacy.plan import plan_of
from p2pfl.privacy.spec import PrivacySpec
from p2pfl.sums.thresholds import Resilience, plan
from p2pfl.tables.vertical.methods.boosting import BoostSettings
from p2pfl.tables.vertical.methods.logistic import LogisticSettings
from tests.link.encrypted.test_channel import channels

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "docs/explanation/privacy.md").read_text(encoding="utf-8")
TEXT = re.sub(r"<!-- table: .*?<!-- end -->", "", TEXT, flags=re.DOTALL)  # the code writes these tables
MARKER = re.compile(r"<!--(.*?)-->")
DEFAULT = "Default"


def rows() -> Iterator[dict[str, str]]:
    """The rows of all tables, by the titles of their columns."""
    titles: list[str] = []
    for line in TEXT.splitlines():
        cells = [cell.strip() for cell in line.strip().strip("|").split("|")] if line[:1] == "|" else []
        if not cells:
            titles = []
        elif not titles:
            titles = cells
        elif set(line) - set("|-"):
            assert len(cells) == len(titles), line
            yield dict(zip(titles, cells, strict=True))


def is_promise(cell: str) -> bool:
    """Whether a cell has a whole sentence, and a comment that names tests and nothing else."""
    named = " ".join(MARKER.findall(cell)).split()
    tests = bool(named) and all(re.fullmatch(r"tests/[\w/]+\.py::test_\w+", each) for each in named)
    return tests and MARKER.sub("", cell).strip().endswith(".")


def test_each_cell_has_a_sentence_and_names_its_tests() -> None:
    cells = [
        (f"{next(iter(row.values()))}, {title}", cell)
        for row in rows()
        for title, cell in list(row.items())[1:]
        if title != DEFAULT
    ]
    assert len(cells) > 60
    wrong = [place for place, cell in cells if not is_promise(cell)]
    assert not wrong, "\n".join(wrong)


def test_the_threat_model_takes_ten_minutes_to_read() -> None:
    """Proofs and special cases belong on the pages that it links to. This counts the words that a reader sees."""
    page = (ROOT / "docs/explanation/threat-model.md").read_text(encoding="utf-8")
    seen = re.sub(r"\]\([^)]*\)", "]", MARKER.sub("", page))
    words = [each for each in seen.split() if re.search(r"\w", each)]
    assert len(words) <= 1500


def test_defaults_are_those_of_the_code() -> None:
    defaults = {each.name: each.default for kind in (LogisticSettings, BoostSettings) for each in fields(kind)}
    told = {row["Setting in `[course]`"].strip("`"): row[DEFAULT] for row in rows() if DEFAULT in row}
    assert len(told) == 7
    values = tomllib.loads("\n".join(f"{name} = {value.split()[0].strip('`')}" for name, value in told.items()))
    assert values == {name: defaults[name] for name in told}


# -- calculations that stand behind single cells -----------------------------------------------------------------------


def test_who_listens_sees_no_word() -> None:
    alice, _ = channels()
    sent = [alice.seal_message([[b"the same words of a patient"]]) for _ in range(2)]
    assert sent[0] != sent[1] and not any(b"patient" in each for each in sent)


def test_only_consistency_stops_a_coordinator_that_tells_clients_different_things() -> None:
    """It needs one threshold of shares from clients that take a victim for lost, and one from those that do not.

    Clients that help it answer both questions.
    """
    clients, helping, lost = 10, 0.4, 0.4
    found = plan(clients, Resilience(helping, lost, active=False))
    assert 2 * found.threshold <= clients + helping * clients
    for share in (0.05, 0.2, 0.4):
        try:
            found = plan(clients, Resilience(share, 0.1, active=True))
        except ConfigError:
            continue  # it does not begin
        assert 2 * found.threshold > clients + share * clients


def test_local_noise_costs_more_than_noise_of_the_coordinator() -> None:
    """Both modes take the same noise: once for the sum, or once for each of 100 nodes, which is 10 times as much."""
    local, central = (
        plan_of(PrivacySpec(mode, epsilon=8.0), 100, [(1.0,) * 30] * 100)[0].multiplier for mode in ("ldp", "cdp")
    )
    assert local == central
    assert (100 * local**2) ** 0.5 == pytest.approx(10 * central)
