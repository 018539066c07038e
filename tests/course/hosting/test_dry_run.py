"""`--dry-run` prints the terms of a course, and joins nothing."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from p2pfl.cli.main import main
from p2pfl.course.hosting.dry_run import review_course
from p2pfl.errors import PolicyError
from p2pfl.node.node import Node
from p2pfl.privacy.host_ledgers import HostLedgers
from p2pfl.privacy.policy_reader import read_policy
from tests.course.hosting.joining.test_policy_check import Heard
from tests.course.hosting.kit import Sites, course, patients
from tests.course.traps import Trap

pytestmark = pytest.mark.slow


async def page(sites: Sites, node: Node, data: str = "", **policy: Any) -> tuple[str, bool]:
    """The printed text on one line, and whether the site would join."""
    enrolment, joins = sites.enrolment(node, data, dry_run=True, **policy), False
    with suppress(PolicyError):
        enrolment.policy.show(*await review_course(enrolment))
        joins = True
    return " ".join(" ".join(sites.lines.pop(node.name)).split()), joins


async def test_a_site_reads_the_terms_and_leaves_no_trace(tmp_path: Path) -> None:
    sites = Sites(tmp_path, course(patients(tmp_path / "hub.csv"), course={"evaluate": "both"}))
    async with sites.node("hub") as hub, sites.node("a") as a:
        heard, table = Heard(hub), patients(tmp_path / "a.csv")
        await sites.found(hub)
        text, joins = await page(sites, a, table)
        assert joins and "train on 48 rows" in text and "age, pressure, diagnosis" in text
        assert "Its update (without noise). Goes to: the server." in text and "Metrics of a model" in text
        assert "sums of values and squares (once" in text and "(rounded)" not in text
        text, joins = await page(sites, a, table, require="secure-sum", min_rows=50, epsilon_delta=1e-6)
        assert not joins and text.count("BROKEN") == 4 and "Holds: epsilon_delta" in text
        text, joins = await page(sites, a, columns=("age", "diagnosis"))
        assert not joins and "BROKEN: the course uses 'pressure'" in text
        text, joins = await page(sites, a, patients(tmp_path / "b.csv", age=["old"] * 60))
        assert not joins and "do not fit" in text and "Its update" in text
    assert set(heard.tags) == {"Roster", "FetchCourse"} and not (tmp_path / "a").exists()


@pytest.mark.smoke
async def test_a_hub_reads_which_of_its_values_would_leave(tmp_path: Path) -> None:
    table = patients(tmp_path / "hub.csv", town=["Aarau"] * 2 + ["Bern"] * 58)
    sites = Sites(tmp_path, course(table, course={"name": "dpsgd"}))
    async with sites.node("hub") as hub:
        text, joins = await page(sites, hub)
    assert joins and "town=Bern" in text and "Aarau" not in text and "deviation" in text and "neighbouring" in text
    assert "town=(withheld 1)" in text, "a placeholder tells something too"


async def test_a_site_learns_that_its_budget_ends_before_the_course(tmp_path: Path) -> None:
    noise = {"mode": "ldp", "epsilon": 8.0, "clip": 1.0}
    sites = Sites(tmp_path, course(course={"rounds": 10, "weights": "equal"}, privacy=noise))
    async with sites.node("hub") as hub, sites.node("a") as a:
        await sites.enrol(hub)
        text, joins = await page(sites, a, epsilon_max=10.0)
        assert joins and "Holds: epsilon_max" in text and not (tmp_path / "a").exists()
        plan = (await sites.enrolment(hub).site.read(sites.config, 1, None)).budgets.plans[1]
        with HostLedgers(tmp_path / "a" / "ledgers").of_data(1) as ledger:
            ledger.charge("earlier", 0, plan.total, 0.0, plan.delta)
        text, joins = await page(sites, a, epsilon_max=10.0)
        assert joins and "Holds: epsilon_max" not in text and "after 4 of 10 rounds" in text
        await sites.enrol(a, epsilon_max=10.0)
        assert any("after 4 of 10 rounds" in line for line in sites.lines["a"])


@pytest.mark.smoke
async def test_a_site_may_have_removed_the_columns_that_the_hub_drops(tmp_path: Path) -> None:
    table = patients(tmp_path / "hub.csv", id=[str(row) for row in range(60)])
    sites = Sites(tmp_path, course(table, data={"drop": ["id"]}, course={"privacy": "secagg", "rounds": 3}))
    async with sites.node("hub") as hub, sites.node("a") as a:
        await sites.found(hub)
        text, joins = await page(sites, a, patients(tmp_path / "a.csv"), sessions_per_hour=2, values=("gendr=x",))
    assert joins and "Warning: sessions_per_hour" in text and "Warning: values" in text


@pytest.mark.smoke
async def test_code_that_is_not_allowed_is_not_imported(tmp_path: Path) -> None:
    trap = Trap(tmp_path / "mine.py")
    sites = Sites(tmp_path, course(course={"name": trap.algorithm}))
    async with sites.node("hub") as hub, sites.node("a") as a:
        await sites.enrol(hub)
        trap.arm()
        text, joins = await page(sites, a)
    assert not joins and "--code" in text and not trap.ran


@pytest.mark.smoke
def test_init_writes_a_policy_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert [main(["init", "--policy", *more]) for more in (["--nodes", "4"], [], [])] == [2, 0, 2]
    assert read_policy()["require"] == "secure-sum" and not Path("course.toml").exists()
