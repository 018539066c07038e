"""No value of a cell leaves a site, unless somebody has listed it or enough rows share it."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl.course.build import prepare
from p2pfl.course.hosting.enrolment import Enrolled
from p2pfl.course.hosting.joining.offers import stored_text
from p2pfl.errors import ConfigError, PolicyError
from tests.course.hosting.kit import Sites, course, patients

pytestmark = pytest.mark.slow
LDP = {"course": {"weights": "equal", "evaluate": "none"}, "privacy": {"mode": "ldp", "epsilon": 1.0}}
ALONE = {"data": {"prepare": "alone"}}
TOWNS = ["Aarau"] * 9 + ["Bern"] * 41 + ["Chur"] * 10
RARE = ["ill"] * 30 + ["leprous"] * 3 + ["well"] * 27


async def described(tmp_path: Path, table: str, tables: dict[str, Any], **policy: Any) -> Enrolled:
    """A hub without data, after a site with this table has described it."""
    sites = Sites(tmp_path, course("absent.csv", **{"course": {"evaluate": "none", "min_clients": 1}} | tables))
    async with sites.node("hub") as hub, sites.node("a") as a:
        founding = asyncio.create_task(sites.enrol(hub, without_data=True))
        try:
            await sites.enrol(a, table, **policy)
            return await founding
        finally:
            founding.cancel()
            await asyncio.wait([founding])


@pytest.mark.parametrize(
    ("tables", "policy", "towns", "classes"),
    [
        ({}, {}, "Bern,Chur", "ill,(withheld 1),well"),
        ({"data": {"categories": {"town": []}}}, {}, "Bern,Chur", "ill,(withheld 1),well"),
        ({}, {"min_rows": 11}, "Bern", "ill,(withheld 1),well"),
        (ALONE, {}, "(withheld 1),Bern,Chur", "ill,(withheld 1),well"),
        (ALONE, {"min_rows": 11}, "(withheld 1),Bern,(withheld 2)", "ill,(withheld 1),well"),
        ({}, {"values": ("Town=aarau", "diagnosis=*")}, "Aarau,Bern,Chur", "ill,leprous,well"),
        (
            {**LDP, "data": {"categories": {"town": ["Chur", "Bern", "Aarau", "Zug"]}}},
            {"values": ("diagnosis=*",)},
            "Chur,Bern,Aarau,Zug",
            "ill,leprous,well",
        ),
    ],
)
async def test_what_a_hub_without_data_learns(
    tmp_path: Path, tables: dict[str, Any], policy: dict[str, Any], towns: str, classes: str
) -> None:
    table = patients(tmp_path / "a.csv", town=TOWNS, diagnosis=RARE)
    dataset = (await described(tmp_path, table, tables, **policy)).setup.dataset
    assert dataset.features[2:] == tuple(f"town={town}" for town in towns.split(","))
    assert dataset.classes == tuple(classes.split(","))


async def test_under_noise_only_listed_values_leave(tmp_path: Path) -> None:
    with pytest.raises(PolicyError, match=r"data\.labels.*--values") as caught:
        await described(tmp_path, patients(tmp_path / "a.csv"), LDP)
    assert caught.value.rules == ("values",)
    numbered = patients(tmp_path / "b.csv", diagnosis=["0", "1"] * 30)
    assert (await described(tmp_path / "again", numbered, LDP)).setup.dataset.classes == ("0", "1")


@pytest.mark.smoke
async def test_a_hub_that_trains_under_noise_is_told_what_to_list(tmp_path: Path) -> None:
    sites = Sites(tmp_path, course(patients(tmp_path / "hub.csv"), course={"name": "dpsgd"}, privacy=LDP["privacy"]))
    async with sites.node("hub") as hub:
        with pytest.raises(PolicyError, match=r'set data\.labels = \["ill", "well"\]'):
            await sites.enrol(hub)


async def test_a_course_cannot_make_a_row_of_cells_the_header(tmp_path: Path) -> None:
    with pytest.raises(PolicyError, match="header"):
        await described(tmp_path, patients(tmp_path / "a.csv"), {"data": {"label": "ill"}})


async def test_sites_with_the_same_rare_values_get_the_data_of_a_simulation(tmp_path: Path) -> None:
    for seat in range(4):
        patients(tmp_path / f"{seat}.csv", town=TOWNS, diagnosis=RARE)
    sites = Sites(tmp_path, course(str(tmp_path / "{seat}.csv"), **ALONE))
    simulated = prepare(sites.config).shards[1].dataset
    for _ in ("new", "resumed"):
        async with sites.node("hub") as hub, sites.node("a") as a:
            await sites.enrol(hub)
            joined = await sites.enrol(a, str(tmp_path / "1.csv"))
        dataset, told = joined.setup.dataset, repr(stored_text(joined.kept.journal))
        assert (dataset.features, dataset.classes) == (simulated.features, simulated.classes)
        assert torch.equal(dataset.x, simulated.x) and torch.equal(dataset.y, simulated.y)
        assert sum("assumes by their order" in note for note in dataset.notes) == 2
        assert "Bern" in told and not any(word in told for word in ("Aarau", "leprous", tmp_path.name))


async def test_a_site_may_lack_a_withheld_value_but_not_have_another_in_its_place(tmp_path: Path) -> None:
    sites = Sites(tmp_path, course(patients(tmp_path / "hub.csv", town=TOWNS, diagnosis=RARE), **ALONE))
    async with sites.node("hub") as hub, sites.node("a") as a, sites.node("b") as b:
        await sites.enrol(hub)
        dataset = (await sites.enrol(a, patients(tmp_path / "a.csv", town=["Bern", "Chur"] * 30))).setup.dataset
        assert dataset.x[:, 2:].sum(0).tolist() == [0, 30, 30] and dataset.y.unique().tolist() == [0, 2]
        with pytest.raises(ConfigError, match=r"data\.labels"):
            await sites.enrol(b, patients(tmp_path / "b.csv", town=TOWNS, diagnosis=["dead", "ill", "well"] * 20))
