"""The commands for results, on the folders of simulated and launched scripts."""

import asyncio
import csv
import json
import shutil
from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest
from safetensors.numpy import load_file

import p2pfl
from p2pfl.cli.main import main
from p2pfl.cli.view import _folders
from p2pfl.course.runs.rehearsals import REHEARSAL, Baseline, Rehearsal, SimulatedSite
from p2pfl.course.runs.script_folders import member_folder
from p2pfl.course.status.stored_runs import answer_about, runs_answer
from p2pfl.crypto.keyfile import try_to_lock
from p2pfl.peer_protocol.status.pooled import MEAN, PooledNumber
from p2pfl.rounds.stopping import Goal
from tests.course.status.group_folders import HOSTILE
from tests.peer_protocol.members import Hosts

pytestmark = pytest.mark.slow

SITES = [f"site-{index}" for index in range(3)]
RECORD = Path("runs/sim", REHEARSAL)


def history(*losses: float, sites: int = 3) -> list[PooledNumber]:
    return [
        PooledNumber(name=name, value=value, round=round, loop=1, step=2 * round + late, counted=SITES[:sites])
        for round, loss in enumerate(losses, 1)
        for late, (name, value) in enumerate({MEAN: sites, "loss": loss}.items())
    ]


ALONE = Baseline("alone", history(4, 3, 2), "each model, on its own rows")
POOLED = Baseline("pooled", history(4, 1, 0.25, sites=1), f"one model, on {HOSTILE}")
REFUSED = Baseline("pooled", [], "", "Its weight is not the total.")


def record(**changes) -> None:
    sites = [SimulatedSite(name, 2_000_000, 3600.0, 3, 0, has_ended=True) for name in SITES]
    rows, member = "the global model, on all rows", "site-0/state"
    rehearsal = Rehearsal("train.py", 0, 7200.0, 3, sites, history(4, 2, 0.5), rows, [ALONE, POOLED], member, True)
    RECORD.write_bytes(msgspec.json.encode(msgspec.structs.replace(rehearsal, **changes)))


@pytest.fixture(scope="module")
def written(tmp_path_factory) -> Path:
    """The folders of three members. That of site-1 has one round more than the others."""
    root = tmp_path_factory.mktemp("script")
    for rounds in (2, 3):

        async def run(group, number, rounds=rounds):
            model = {"w": 0.0}
            async for round in group.rounds(model, rounds):
                await asyncio.sleep(1)
                model["w"] += 1
                await round.average()
                await group.average({"loss": 1 / (round.number + 1)}, weight=1)

        assert p2pfl.run_virtual(Hosts(3, root / str(rounds), run="first").run(run)) == [None] * 3
    for index, site in enumerate(SITES):
        shutil.copytree(root / str(2 + (index == 1)) / str(index), root / "sites" / site / "state")
    return root / "sites"


@pytest.fixture
def command(written, tmp_path, monkeypatch, capsys):
    """Runs a command beside a simulation, a killed one and a launch. Returns its output and its errors."""
    monkeypatch.chdir(tmp_path)
    for name in ("sim", "sim/alone", "killed", "launch"):
        shutil.copytree(written, Path("runs", name))
    for site in SITES:
        Path("runs/launch", site, "state/identity.key").touch()
    record()

    def run(*arguments, code=0):
        assert main(list(arguments)) == code
        return capsys.readouterr()

    return run


def test_the_report_has_the_group_and_its_baselines_with_their_rows(command):
    found = [json.loads(line) for line in command("report", "runs/sim", "--json").out.splitlines()]
    facts = [(each["run"], each["last"], each["virtual_seconds"], each["bytes"], each["seconds"]) for each in found]
    assert facts[0] == ("together", 0.5, 7200, 6_000_000, None)
    assert facts[1:] == [("alone", 2, None, None, None), ("pooled", 0.25, None, None, None)]
    rows = list(csv.DictReader(command("report", "runs/sim", "--csv", "-").out.splitlines()))
    assert (rows[0]["updates"], rows[1]["measured_on"]) == ("9", ALONE.rows)
    text = command("report", "runs/sim", "--html").out
    html = Path("report.html").read_text()
    assert all(part in each for each in (text, html) for part in (ALONE.rows, "site-2"))
    assert "together ends at 0.5; alone ends at 2; pooled ends at 0.25" in html
    assert "\x1b" not in text and "<img" not in html


def test_the_page_names_no_winner_among_baselines(command):
    compared = answer_about(*_folders([Path("runs/sim")])).comparison
    assert [run.name for run in compared.runs] == ["together", "alone", "pooled"]
    assert not any(column.best for column in compared.columns) and not any(run.reached for run in compared.runs)
    assert ALONE.rows in " ".join(compared.notes[0].lines)


def test_numbers_after_the_loop_stand_in_the_same_round(command):
    test = PooledNumber(name="test", value=0.5, round=None, loop=None, step=9, counted=SITES)
    record(history=[*history(4, 2, 1), test], baselines=[Baseline("alone", [test], ALONE.rows)])
    compared = answer_about(*_folders([Path("runs/sim")]), Goal("test")).comparison
    assert [[point.round for point in run.points] for run in compared.runs] == [[3], [3]]


@pytest.mark.parametrize("baselines", [[ALONE, REFUSED], [REFUSED]])
def test_a_baseline_that_is_not_shown_has_its_reason(command, baselines):
    record(baselines=baselines)
    assert REFUSED.refusal in command("report", "runs/sim", "--html").out
    assert REFUSED.refusal in Path("report.html").read_text()
    told = command("report", "runs/sim", "--json")
    assert REFUSED.refusal in told.err and len(told.out.splitlines()) == len(baselines)
    assert REFUSED.refusal.encode() in msgspec.json.encode(runs_answer(Path("runs"), ["sim"]))


def test_scripts_are_compared_with_each_other_and_with_a_member(command):
    told = command("report", "runs/sim", "runs/launch", "runs/killed/site-0/state", "--json", "--html")
    found = [json.loads(line) for line in told.out.splitlines()]
    assert [each["course"] for each in found] == ["simulated script", "launched script", "group"]
    assert [each["rounds"] for each in found] == [3, 3, 2]
    assert "p2pfl report runs/*" in command("report", "runs", code=2).err


def test_only_the_status_of_a_launch_has_the_times_of_a_member(command):
    for name, state in {"sim": "finished", "killed": "stopped", "launch": "finished"}.items():
        status = json.loads(command("status", f"runs/{name}", "--json").out)
        assert (status["state"], status["round"]) == (state, 3)
        assert bool(status["curve"]) == bool(status["last_round_ended"]) == (name == "launch")
    assert "site-2" in command("status").out


def test_the_model_is_that_of_the_recorded_or_else_the_furthest_member(command):
    for name, rounds in {"sim": 2, "killed": 3, "launch": 3}.items():
        command("export", f"runs/{name}")
        assert load_file(f"runs/{name}/export/model.safetensors")["w"] == pytest.approx(rounds)
        assert p2pfl.load_run(f"runs/{name}")["w"].item() == pytest.approx(rounds)
    for vote in Path("runs/launch/site-1").rglob("kept-vote*"):
        vote.write_bytes(b"damaged")
    assert member_folder(Path("runs/launch")) == Path("runs/launch/site-0/state")


@pytest.mark.parametrize("member", ["../launch/site-0/state", "link", "site-0/state\0", "", "site-7/state"])
def test_the_member_of_a_record_must_be_in_the_folder(command, member):
    Path("runs/sim/link").symlink_to(Path("runs/launch/site-0/state").resolve())
    record(member=member)
    error = command("export", "runs/sim", code=2).err
    assert error.count("\n") == 1 and "runs/sim" in error and "simulate" in error


@pytest.mark.parametrize("content", [b"", b'{"script": 1}', b'{"script": "\xff"}'])
def test_a_damaged_record_gets_one_sentence_and_spares_the_lists(command, content):
    RECORD.write_bytes(content)
    for name in ("report", "view", "status", "export"):
        error = command(name, "runs/sim", code=2).err
        assert error.count("\n") == 1 and f"{RECORD} is damaged" in error
    assert "3 runs" in command("runs").out
    assert {"killed", "launch"} <= {run.name for run in runs_answer(Path("runs"), []).runs}


def test_a_simulation_that_was_killed_in_its_baselines_can_be_removed(command):
    shutil.copytree("runs/sim/alone", "runs/early/alone")
    assert "only baselines" in command("export", "runs/early", code=2).err
    command("runs", "remove", "early", "--unfinished", "--yes")
    assert not Path("runs/early").exists()


def test_scripts_are_listed_and_removed_unless_they_run_or_have_a_foreign_key(command):
    Path("runs/link").symlink_to("sim")
    states = {run["name"]: run["state"] for run in map(json.loads, command("runs", "--json").out.splitlines())}
    assert states == {"sim": "finished", "launch": "finished", "killed": "unfinished"}
    Path("runs/link").unlink()
    assert {run.name for run in runs_answer(Path("runs"), []).runs} == states.keys()
    with ExitStack() as held:
        assert try_to_lock(Path("runs/sim/alone/site-2/state/group.lock"), held)
        assert "running" in command("runs", "remove", "sim", "--yes", code=2).err
    Path("runs/sim/mine.key").touch()
    assert "mine.key" in command("runs", "remove", "sim", "--yes", code=2).err
    Path("runs/sim/mine.key").unlink()
    command("runs", "remove", "--keep", "0", "--yes")
    assert [path.name for path in Path("runs").iterdir()] == ["killed"]
