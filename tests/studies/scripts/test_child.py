"""The child process of a job: the place that it gives to its script, and what it publishes afterwards."""

import asyncio
import json
import subprocess
import sys

import numpy as np
import pytest

from p2pfl import load_run
from p2pfl.course.runs.fetched_scripts import fetched_script
from p2pfl.errors import RoundsAbandoned
from p2pfl.script.stored.group_model import stored_model
from p2pfl.studies.jobs.store import save
from p2pfl.studies.runners import script_child
from p2pfl.studies.scripts.published_runs import publish_runs
from p2pfl.studies.trainings.plan import CHILD, FINISHED, PLAN, PUBLISHED, ScriptPlan
from p2pfl.studies.trainings.script_project import ScriptProject, digest_of_file
from tests.peer_protocol.members import Hosts, until
from tests.script.backend.test_run_stop import script as spoiling
from tests.studies.kit import SITES, signer_of

pytestmark = pytest.mark.slow

STARTS_A_PROCESS = """
import json, subprocess, sys

if sys.argv[1:] != ["worker"]:
    subprocess.run([sys.executable, __file__, "worker"], check=True)
else:
    import p2pfl
    from p2pfl.script.places.placing import placed

    options = placed(p2pfl.Group()._options)
    print(json.dumps([options.securing["allow"], options.policy.min_rows]))
"""


def planned(folder, source=""):
    """Write a script, and the plan of its job at the first site."""
    script = folder / "fit.py"
    script.write_text(source)
    plan = ScriptPlan(
        name="fit",
        file=str(script),
        digest=digest_of_file(script),
        project=ScriptProject(str(script), str(folder)),
        arguments=(),
        given="",
        home=str(folder),
        keys=tuple(signer_of(name).peer_id for name in SITES),
        names=tuple(SITES),
        seat=0,
        policy={"min_rows": 37},
        ledgers=str(folder / "ledgers"),
        ledger_name="patients",
    )
    save(folder / PLAN, plan)
    return plan


def test_a_process_that_the_script_starts_has_the_sites_and_the_policy_of_the_job(tmp_path):
    folder = tmp_path / "a job"  # the variable has a space of its own
    folder.mkdir()
    plan = planned(folder, STARTS_A_PROCESS)
    command = [sys.executable, "-m", script_child.__name__, "asyncio", str(folder)]
    child = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert child.stdout, child.stderr
    assert json.loads(child.stdout) == [list(plan.keys), 37]


@pytest.mark.parametrize("is_deserted", [False, True])
async def test_a_loop_that_has_ended_for_too_few_sites_is_no_result(is_deserted, tmp_path, monkeypatch):
    async def program(group, number):
        async for round in group.rounds(np.zeros(1, np.float32), 2):
            await round.average()
            if is_deserted and number == 2:
                break

    hosts = Hosts(3, tmp_path)
    assert [isinstance(each, RoundsAbandoned) for each in await hosts.run(program)] == [is_deserted, is_deserted, False]
    (tmp_path / "0").rename(tmp_path / CHILD)
    planned(tmp_path)
    save(tmp_path / FINISHED, 1)
    monkeypatch.setattr(script_child, "_run_script", lambda plan: None)  # `program` has stood in for it
    outcome = script_child._outcome(tmp_path)
    assert bool(outcome.error) == is_deserted
    assert bool(outcome.files) == (tmp_path / PUBLISHED).exists() == (not is_deserted)


async def test_a_warning_with_a_path_stays_at_its_site(tmp_path):
    averaged = set()

    async def program(group, number):
        async for round in group.rounds(np.zeros(1, np.float32), 2):
            await round.average()
            averaged.add(number)
            await asyncio.Event().wait()

    hosts = Hosts(3, tmp_path / "oncology")
    for number in range(3):
        hosts.start(number, program)
    await until(lambda: len(averaged) == 3)
    for number in range(3):
        await hosts.kill(number)
    member = tmp_path / "oncology" / "0"
    assert any("oncology" in each for each in stored_model(member).warnings), "the site itself reads its path"
    outcome = publish_runs(member, tmp_path / PUBLISHED, planned(tmp_path), is_stopped=True)
    assert fetched_script(tmp_path / PUBLISHED).model
    for file in outcome.files:
        assert b"oncology" not in (tmp_path / PUBLISHED / file).read_bytes(), file


@pytest.mark.parametrize(
    ("word", "wrong_round", "count"), [("large_update", 0, 1), ("large_update", 0, 3), ("mixed_masks", 1, 3)]
)
async def test_a_job_that_stops_after_a_mean_publishes_the_mean_before_or_no_model(word, wrong_round, count, tmp_path):
    errors = await Hosts(4, tmp_path / "sites").run(spoiling(word, wrong_round, count))
    assert [each.rules for each in errors] == [(word,)] * 4
    for member in (tmp_path / "sites").iterdir():
        published = tmp_path / member.name
        outcome = publish_runs(member, published, planned(tmp_path), is_stopped=True)
        assert ("model.safetensors" in outcome.files) == bool(fetched_script(published).model) == bool(wrong_round)
        if wrong_round:
            model = load_run(published)
            assert model["w"].numpy() == pytest.approx(2, abs=0.01) and model["mask"].numpy() == pytest.approx(1)
