"""Fetched jobs in `report`, `view` and `export`: their labels, what has made them, and their warnings."""

import json
import time
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from safetensors.numpy import save_file

from p2pfl.cli.export import export_command
from p2pfl.cli.report import report_command
from p2pfl.course.runs.fetched_scripts import FetchedScript, ScriptOrigin
from p2pfl.course.runs.job_labels import job_labels
from p2pfl.course.status.stored_runs import runs_answer
from p2pfl.errors import ConfigError

OLD, NEW = "3fa91c07d2e45b68", "b71e55c0a9d3f214"
SITES = ("east", "north", "south", "west")
Output = pytest.CaptureFixture[str]


def origin(job: str = "j", code: str = OLD, sites: tuple[str, ...] = SITES, **more: Any) -> ScriptOrigin:
    usual = {"digests": dict.fromkeys(sites, code), "submitted": 1.8e9, "started": 1.8e9 + 5, "ended": 1.8e9 + 600}
    return ScriptOrigin(job=job, submitter="ana", **usual | more)


def fetched(folder: Path, arguments: str, made: ScriptOrigin | None, losses: list[Any], **more: Any) -> str:
    """West misses rounds 2 and 3. A loss of None is not pooled."""
    folder.mkdir(parents=True)
    (folder / "report.json").write_bytes(msgspec.json.encode(FetchedScript("tagger", arguments, origin=made, **more)))
    with (folder / "metrics.jsonl").open("w") as file:
        for round, loss in enumerate(losses, 1):
            names = SITES[:3] if round in (2, 3) else SITES
            metrics = {"round.average": len(names)} | ({} if loss is None else {"eval_loss": loss})
            row = {"round": round, "participants": len(names), "metrics": metrics}
            print(json.dumps(row | ({"counted": names} if made else {})), file=file)
    return str(folder)


def week(root: Path) -> list[str]:
    mixed = origin("9c41", digests=dict.fromkeys(SITES, NEW) | {"west": OLD})
    stopped = origin("07be", unfinished="north ran out of memory")
    continued = origin("e2d0", NEW, earlier=(stopped,))
    odd = ("<b>west</b> is an outlier",)
    cancelled = origin("aa17", NEW, unfinished="ana has cancelled it")
    return [
        fetched(root / "51f3", "--epochs 5 --learning_rate 0.01", origin("51f3"), [0.9, 0.7, 0.6, 0.55, 0.52]),
        fetched(root / "9c41", "--epochs 5 --learning_rate 0.01", mixed, [1, 0.9, 0.8, 0.8, 0.7], warnings=odd),
        fetched(root / "e2d0", "--epochs 5 --learning_rate 0.003", continued, [0.8, 0.6, 0.4, 0.35, 0.3]),
        fetched(root / "aa17", "--epochs 5 --learning_rate 0.1", cancelled, []),
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("jobs", "labels"),
    [
        ([("-e 3 --lr -1", origin()), ("--lr 2 -e 3", origin("k"))], ["--lr -1", "--lr 2"]),
        ([("a=1 b=2", None), ("a=1 b=3", None), ("a=1", None)], ["b=2", "b=3", "defaults"]),
        ([("-e 3", origin()), ("-e 3", origin("k", NEW))], ["code 3fa91c07", "code b71e55c0"]),
        ([("-a", origin()), ("-b", origin("k", NEW))], ["-a, code 3fa91c07", "-b, code b71e55c0"]),
        ([("-a", origin()), ("-b", origin("k", earlier=(origin(),)))], ["-a", "-b, continues j"]),
        ([("-a", origin("k", earlier=(origin(),)))], [""]),
        ([("", origin()), ("", origin("k", sites=SITES[:3]))], ["all sites", "without west"]),
        ([("-e 3", origin()), ("-e 3", origin())], ["0", "1"]),
        ([("'", None), ("'", None)], ["0", "1"]),
    ],
)
def test_jobs_are_named_by_what_differs(jobs: list[tuple[str, ScriptOrigin | None]], labels: list[str]) -> None:
    given = {Path(str(n)): FetchedScript("tagger", arguments, origin=made) for n, (arguments, made) in enumerate(jobs)}
    assert [*job_labels(given).values()] == labels


def test_a_repeated_job_is_named_by_its_time() -> None:
    jobs = {Path(str(n)): FetchedScript("tagger", "", origin=origin(str(n), submitted=1.8e9 + n)) for n in (1, 2)}
    zone = time.localtime(1.8e9).tm_zone
    assert [label.rpartition(":")[2] for label in job_labels(jobs).values()] == [f"01 {zone}", f"02 {zone}"]


def test_a_report_says_what_made_each_job(tmp_path: Path, capsys: Output) -> None:
    report_command([*week(tmp_path), "--html", str(file := tmp_path / "all.html")])
    page = file.read_text()
    for text in (capsys.readouterr().out, page.replace("&quot;", '"')):
        assert 'The sites of "--learning_rate 0.01, mixed code" ran different code' in text
        assert "These jobs ran different code" in text
        assert f"code {OLD} at west" in text
        assert "west was missing in rounds 2 to 3" in text
        assert "unfinished: ana has cancelled it" in text
        assert "it continues job 07be of ana" in text
        assert "the code changed at east, north, south and west" in text
    assert "The last eval_loss is 0.300 with &quot;--learning_rate 0.003, code b71e55c0, continues 07be&quot;" in page
    assert "&lt;b&gt;west" in page and "<b>" not in page


def test_programs_get_the_folder_the_label_and_the_warnings(tmp_path: Path, capsys: Output) -> None:
    report_command([*week(tmp_path), "--json"])
    out, err = capsys.readouterr()
    *_, best, cancelled = map(json.loads, out.splitlines())
    assert (best["run"], best["best"]) == ("e2d0", 0.3)
    assert best["label"] == "--learning_rate 0.003, code b71e55c0, continues 07be"
    assert not cancelled["ended"] and "cancelled" in cancelled["warnings"]
    assert "ran different code" in err


def test_jobs_without_a_round_are_not_compared(tmp_path: Path, capsys: Output) -> None:
    folders = [fetched(tmp_path / job, job, origin(job, unfinished=f"{job} has failed"), []) for job in "ab"]
    report_command(folders)
    assert "b has failed" in capsys.readouterr().out
    for option in ("--json", "--html"):
        with pytest.raises(ConfigError, match="no round of these jobs"):
            report_command([*folders, option])
    with pytest.raises(ConfigError, match="no round of these jobs"):
        runs_answer(tmp_path, ["a", "b"])


def test_equal_code_gives_no_warning(tmp_path: Path, capsys: Output) -> None:
    report_command([fetched(tmp_path / job, f"--lr {job}", origin(job), [1.0]) for job in "12"])
    assert "WARNING" not in capsys.readouterr().out


def test_each_job_has_a_document_and_a_page(tmp_path: Path, capsys: Output) -> None:
    old = fetched(tmp_path / "old", "--lr 1", None, [1.0, 0.5])
    said = ["west was missing", "&lt;b&gt;west", "it continues", "Unfinished after 0 rounds", "not recorded"]
    for folder, text in zip([*week(tmp_path), old], said, strict=True):
        report_command([folder, "--html", "-"])
        assert text in capsys.readouterr().out
        status = runs_answer(tmp_path, [Path(folder).name]).status
        assert status is not None and not status.simulated
    listed = {run.name: (run.label, run.state) for run in runs_answer(tmp_path, []).runs}
    assert listed["aa17"] == ("--epochs 5 --learning_rate 0.1, code b71e55c0", "not finished")


@pytest.mark.parametrize("more", [[], ["--best", "highest"]])
def test_the_number_of_sites_is_never_best(more: list[str], tmp_path: Path, capsys: Output) -> None:
    report_command([*(fetched(tmp_path / job, job, None, [None] * 4) for job in "ab"), "--json", *more])
    out, err = capsys.readouterr()
    assert [json.loads(line)["best"] for line in out.splitlines()] == [None, None]
    assert "only counts the sites" in err


def test_the_model_of_an_unfinished_job_comes_with_the_reason(tmp_path: Path, capsys: Output) -> None:
    stopped = origin(unfinished="north ran out of memory")
    with pytest.raises(ConfigError, match=r"ended before it had one \(north ran out of memory\)"):
        export_command([fetched(tmp_path / "none", "", stopped, [])])
    folder = fetched(tmp_path / "some", "", stopped, [1.0], model="the global model after round 1")
    save_file({"w": np.ones(2, np.float32)}, f"{folder}/model.safetensors")
    export_command([folder])
    assert "warning: the job is unfinished: north ran out of memory" in capsys.readouterr().err


def with_metrics(folder: Path, metrics: dict[str, float]) -> str:
    fetched(folder, folder.name, origin(folder.name), [])
    (folder / "metrics.jsonl").write_text(json.dumps({"round": 1, "participants": 4, "metrics": metrics}) + "\n")
    return str(folder)


@pytest.mark.parametrize("training", ["loss", "train_loss"])
@pytest.mark.parametrize("name", ["eval_loss", "valid_loss_epoch", "val/loss_epoch/dataloader_idx_1"])
def test_jobs_are_ranked_by_validation(training: str, name: str, tmp_path: Path, capsys: Output) -> None:
    overfitted = with_metrics(tmp_path / "a", {training: 0.1, name: 0.9})
    good = with_metrics(tmp_path / "b", {training: 0.2, name: 0.3})
    unvalidated = with_metrics(tmp_path / "c", {training: 0.4})
    report_command([overfitted, good, unvalidated, "--html", "-"])
    assert f"The last {name} is 0.300 with &quot;b&quot;" in capsys.readouterr().out
    report_command([good, unvalidated, "--html", "-"])
    assert f"The last {training} is 0.200" in capsys.readouterr().out


def test_unranked_jobs_have_no_column_for_reaching_the_best(tmp_path: Path, capsys: Output) -> None:
    report_command([with_metrics(tmp_path / job, {"spin": 1.0}) for job in "ab"])
    assert "of best" not in capsys.readouterr().out


def test_jobs_are_listed_as_they_were_submitted(tmp_path: Path, capsys: Output) -> None:
    times = {"a": 3.0, "b": 1.0, "c": 2.0}
    report_command([*(fetched(tmp_path / job, job, origin(job, submitted=times[job]), [1]) for job in times), "--json"])
    assert [json.loads(line)["run"] for line in capsys.readouterr().out.splitlines()] == ["b", "c", "a"]


def test_the_subtitle_marks_an_unfinished_job(tmp_path: Path, capsys: Output) -> None:
    stopped = fetched(tmp_path / "1", "-a", origin(unfinished="ana has cancelled it"), [0.5])
    report_command([stopped, fetched(tmp_path / "2", "-b", origin("k"), [0.25]), "--html", "-"])
    page = capsys.readouterr().out.replace("&quot;", '"')
    assert 'with "-b"</h1>' in page
    assert 'It is 0.500 with "-a" (unfinished).' in page
