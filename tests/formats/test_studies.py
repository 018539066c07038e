"""The stored files of standing sites and of vertical parties keep their meaning."""

import asyncio
import json
import shutil
from pathlib import Path

import msgspec
import numpy as np
import pytest

from p2pfl.course.run_files import SITE_STATE
from p2pfl.errors import JournalError
from p2pfl.formats.door import upgraded
from p2pfl.formats.studies import with_gains, with_shown_directions
from p2pfl.studies.jobs.jobs import SignedText, StudyJob
from p2pfl.studies.rows.row_record import RowRecord, RowSets
from tests.studies.kit import GLM, SITES, in_memory, signer_of, usual_frames

pytestmark = [pytest.mark.slow, pytest.mark.compatibility]
HELD_JOBS = Path(__file__).parents[1] / "studies" / "held-jobs.zip"


@pytest.fixture
def state(tmp_path: Path) -> Path:
    shutil.unpack_archive(HELD_JOBS, tmp_path)
    return tmp_path / "north" / SITE_STATE


def files_in(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.parametrize("changes_before_kill", range(5))
def test_no_answered_set_of_rows_is_forgotten(state: Path, changes_before_kill: int) -> None:
    rows = state / "data" / "heart" / "rows"
    answered = {int.from_bytes(each) for file in rows.iterdir() for each in msgspec.msgpack.decode(file.read_bytes())}
    killed = upgraded(state)
    del killed._changes[changes_before_kill:]
    killed.save()
    upgraded(state).save()

    record = RowRecord(rows, 10)
    assert record._known.keys() == answered
    everybody = max(answered, key=int.bit_count)
    assert record.objections(RowSets({everybody & (everybody - 1): "all but one"}, np.arange(200)))
    before = files_in(state)
    upgraded(state).save()
    assert files_in(state) == before


def test_a_damaged_record_of_rows_stops_the_service_until_it_is_restored(state: Path) -> None:
    rows = state / "data" / "heart" / "rows"
    file = min(rows.iterdir())
    backup = file.read_bytes()
    file.write_bytes(b"\x92")
    upgraded(state).save()
    with pytest.raises(JournalError, match="restore it"):
        RowRecord(rows, 10)
    file.write_bytes(backup)
    upgraded(state).save()
    assert {*map(int.from_bytes, msgspec.msgpack.decode(backup))} <= RowRecord(rows, 10)._known.keys()


@pytest.mark.parametrize(
    "objection",
    [
        "min_rows: the rows that decide ns(age) are few",
        "sites: the last job had other sites, and the two results can show the share of west",
    ],
)
async def test_a_job_stays_held_although_no_review_finds_its_objection(tmp_path: Path, objection: str) -> None:
    async with in_memory(tmp_path) as sites:
        job = msgspec.to_builtins(sites["anna"].store.records[(await sites.ask(GLM)).id].job)
    del job["left_out"]
    text = json.dumps(job)
    anna = signer_of("anna")
    signed = SignedText(text, anna.peer_id, anna.sign(f"p2pfl studies v1\0StudyJob\0{text}".encode()))
    for name in ("anna", *SITES):
        stored = {"signed": signed, "received": job["created"] + 1, "objections": [objection] * (name == "south")}
        folder = tmp_path / name / SITE_STATE / "jobs" / signed.id
        folder.mkdir()
        (folder / "job.json").write_bytes(msgspec.json.encode(stored))

    for _ in range(2):  # the first start rewrites the objections
        async with in_memory(tmp_path, dict.fromkeys(usual_frames())) as sites:
            await asyncio.sleep(10)
            assert (await sites["anna"].job(signed.id)).waits_for.keys() == {"south"}
            assert (await sites["south"].job(signed.id)).objections == (objection,)
    async with in_memory(tmp_path, dict.fromkeys(usual_frames())) as sites:
        await asyncio.sleep(10)
        await sites["south"].approve(signed.id)
        assert (await sites["anna"].wait(signed.id, 30)).state == "done"


def test_a_signed_job_with_null_leaves_nobody_out() -> None:
    job = StudyJob('{"note": {"left_out":null}}', "fit.py", ("east",), (0,), "anna", 0, 1.0, 2.0)
    text = msgspec.json.encode(msgspec.to_builtins(job) | {"left_out": None}).decode()
    assert SignedText(text, "anna", "").read(StudyJob) == job


def test_a_passive_party_remembers_the_directions_of_its_last_scores() -> None:
    state = {"before.ahead": np.array([3.0, 0, 0]), "ahead": np.array([1.0, 2, 0])}
    np.testing.assert_allclose(with_shown_directions(state)["shown"], np.eye(3)[:, :2])
    first_round = state | {"before.ahead": np.zeros(3)}
    assert with_shown_directions(first_round)["shown"].shape == (3, 1)
    newer = state | {"shown": np.eye(3)}
    assert with_shown_directions(newer) is newer


def test_splits_without_gains_add_no_importance() -> None:
    np.testing.assert_array_equal(with_gains({}, (2, 1, 3))["gains"], np.zeros((2, 1, 3)))
    kept = {"gains": np.ones((2, 1, 3))}
    assert with_gains(kept, (2, 1, 3)) is kept
