"""Noisy answers: for anyone within a site's own budget, and otherwise only with a person's approval."""

import asyncio
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from p2pfl.errors import UserError
from p2pfl.studies.jobs.jobs import SignedText, StudyJob
from tests.studies.consent.test_agreed_studies import agreed, asked
from tests.studies.kit import GLM, SITES, MemorySites, in_memory, signer_of
from tests.studies.service.test_service import NOISY, charges, objections

pytestmark = pytest.mark.slow
BUDGET = "min_rows = 10\nexample_epsilon_max = 8.0"
NOISY_GLM: dict[str, Any] = NOISY | {
    "course": {"name": "glm", "formula": "ill ~ age"},
    "data": {"ranges": {"age": [20, 90]}, "labels": ["0", "1"]},
}


def with_noise(tables: dict[str, Any], **privacy: Any) -> dict[str, Any]:
    return tables | {"privacy": tables["privacy"] | privacy}


async def set_budgets(sites: MemorySites) -> None:
    for name in SITES:
        await sites.configure(name, policy=BUDGET)


async def test_without_a_budget_no_noise_replaces_a_person(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        await sites.configure("south", policy="single_rows = true")  # that is only about the site that adds
        for tables in (with_noise(NOISY, epsilon=100.0), with_noise(NOISY_GLM, epsilon=1e4), NOISY_GLM):
            view = await sites.ask(with_noise(tables, epsilon_max=1e4))  # the asker's own limit is no budget
            for name in SITES:
                assert await objections(sites, name, view) == ["example_epsilon_max"]
        unmasked = with_noise(NOISY, mode="ldp") | {"course": {"name": "statistics", "privacy": "plain"}}
        for name in SITES:
            await sites[name].approve(view.id)
        assert (await sites["anna"].wait(view.id, 20)).state == "done"
        assert "course.privacy" in await objections(sites, "north", await sites.ask(unmasked))


async def test_a_study_covers_neither_weak_noise_nor_the_askers_min_rows(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        study = await agreed(sites)
        view = await asked(sites, with_noise(NOISY, epsilon=100.0), study)
        assert await objections(sites, "north", view) == ["example_epsilon_max"]
        view = await asked(sites, {"course": {"name": "statistics", "min_rows": 1}}, study)
        assert json.loads(await sites["anna"].result(view.id))["min_rows"] == 10


async def test_within_a_budget_anyone_gets_an_answer(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        await sites.start("ben", personal=False)
        await asyncio.sleep(5)
        held = await sites.ask(NOISY_GLM, by="ben")
        await set_budgets(sites)
        assert await objections(sites, "north", held) == ["submitters"]
        assert (await sites.ask(NOISY, by="ben")).state == "done"
        assert (await sites.ask(with_noise(NOISY, epsilon=100.0), by="ben")).state == "refused"
        await sites.configure("north", 'submitters = ["anna"]', BUDGET)
        assert (await sites.ask(NOISY | {"seed": 1}, by="ben")).state == "refused"


async def test_only_a_budget_lets_the_submitter_add_the_sums(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        for name in ("east", "north"):
            await sites.configure(name, policy=BUDGET)
        usual = await sites.ask(NOISY, "east")
        await sites["east"].cancel(usual.id)
        seats = tuple(signer_of(name).peer_id for name in SITES)
        job = msgspec.structs.replace(sites["east"].store.records[usual.id].job, sites=seats)
        record = sites["east"].store.add(SignedText.of(job, signer_of("east")), sites.now())
        sites["east"].exchange.spread(record)
        view = await sites["east"].wait(record.id, 20)
        assert [*view.waits_for] == ["south"] and "submitter_may_lead" in await objections(sites, "south", view)


async def test_another_spelling_is_free_and_fresh_noise_is_not(tmp_path: Path) -> None:
    def spelt(formula: str, where: str, **more: int) -> dict[str, Any]:
        course = {"name": "glm", "formula": formula}
        return NOISY_GLM | {"course": course, "data": NOISY_GLM["data"] | {"where": where}, **more}

    async with in_memory(tmp_path) as sites:
        await set_budgets(sites)
        first = await sites.ask(spelt("ill ~ age", "sex == 'f'"))
        await sites.stop("anna")
        await sites.start("anna")
        assert first.state == "done" and (await sites.ask(spelt("ill~(age)", '(sex=="f")'))).id == first.id
        assert charges(sites) == [1, 1, 1]
        assert (await sites.ask(spelt("ill ~ age", "sex == 'f'", seed=1))).state == "done"
        assert charges(sites) == [2, 2, 2]


async def test_the_odd_course_of_a_peer_stops_no_question(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        now, east = sites.now(), signer_of("east")
        odd = StudyJob("{}", "heart", (east.peer_id,), (1,), east.peer_id, 1, now, now + 60)
        sites["anna"].store.add(SignedText.of(odd, east), now)
        assert (await sites.ask(GLM)).state == "done"


@pytest.mark.smoke
@pytest.mark.parametrize("setting", [{"unit": "node"}, {"deterministic_noise": True}, {"mode": "cdp"}])
async def test_noise_that_the_budget_does_not_count_gets_no_answer(tmp_path: Path, setting: dict[str, Any]) -> None:
    async with in_memory(tmp_path) as sites:
        with pytest.raises(UserError, match="privacy"):
            await sites.ask(with_noise(NOISY, **setting))
