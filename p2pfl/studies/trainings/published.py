"""The run folder that a submitter without a seat may fetch. It has only what every site of the job has got."""

import asyncio
import hashlib
import re
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.course.hosting.joining.offers import checked_tables, stored_text
from p2pfl.course.hosting.joining.resume import StoredRun
from p2pfl.course.model_inputs import INPUTS, WHOLE, ModelInputs, read_inputs
from p2pfl.course.run_files import MODEL, REPORT
from p2pfl.course.runs.run_folder import read_mark
from p2pfl.course.runs.summaries import Result
from p2pfl.course.shape import CourseShape
from p2pfl.course.verdict.findings import Verdict
from p2pfl.errors import CourseError
from p2pfl.node.forwarding import wrapped
from p2pfl.node.peer import Peer
from p2pfl.node.waits.relinking import ask_across_links
from p2pfl.results.report.results import quality_in
from p2pfl.studies.trainings.plan import AGREED, PUBLISHED, TrainingOutcome
from p2pfl.system.atomic import sync, whole_file
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["ROUNDS", "FetchPart", "FilePart", "common_report", "download", "fingerprint", "publish", "read_part"]

ROUNDS = "metrics.jsonl"
_COURSE = "course.json"
_FILES = (_COURSE, ROUNDS, INPUTS, MODEL, REPORT)
_RUN_NAME = re.compile(r"[A-Za-z0-9_-]{1,120}")
_MOST_FILES = 3000  # a thousand runs
_PART = 4 << 20  # bytes


class FilePart(Message, tag="studies/file-part", reveals=Reveals.FINAL_MODEL):
    """Some bytes of a published file."""

    data: Tensors


class FetchPart(Request[FilePart], tag="studies/fetch-part", reveals=Reveals.NOTHING):
    """Send me a published file of my job, from this offset on."""

    job: str
    name: str
    offset: int


def publish(run: Path) -> TrainingOutcome:
    """Write the published folder beside the finished run of seat 0, without that site's paths, names and values."""
    mark = read_mark(run)
    course = None if mark is None else stored_text(StoredRun(run, mark).journal)
    if mark is None or course is None:
        raise CourseError(f"{run} is damaged; submit the course again")
    own, kind, tables = read_inputs(run)[WHOLE], course.kind, checked_tables(course)
    shape = CourseShape(tables)
    is_tuned = shape.settings.finetune_epochs or shape.settings.personal != "none"
    if shape.has_personal_models or is_tuned:
        return TrainingOutcome(withheld="each site has a model of its own; fetch it there")
    if shape.flow == "peers" and not (run.parent / AGREED).exists():
        return TrainingOutcome(withheld="gossip ends in one model only with course.finish = 'agree' and all sites")
    if own.hidden or own.standardised or own.changes or (own.means and not kind.fills):
        return TrainingOutcome(withheld="the model needs each site's own statistics (see data.prepare); fetch it there")
    inputs = ModelInputs(kind, means=dict(zip(kind.features, kind.fills, strict=False)), columns=own.columns)
    (folder := run.with_name(PUBLISHED)).mkdir(exist_ok=True)
    (folder / _COURSE).write_bytes(msgspec.json.encode(tables))
    (folder / INPUTS).write_bytes(msgspec.json.encode({WHOLE: inputs}))
    result = Result.read(run, may_be_empty=True)
    rounds = [{"round": row["round"], "participants": row["participants"], "metrics": {}} for row in result.rows]
    (folder / ROUNDS).write_bytes(msgspec.json.Encoder().encode_lines(rounds))
    (folder / REPORT).write_bytes(msgspec.json.encode(common_report(result, kind.classes)))
    shutil.copyfile(run / MODEL, folder / MODEL)
    for path in (*folder.iterdir(), folder):
        sync(path)
    files = {name: fingerprint(folder / name) for name in _FILES}
    return TrainingOutcome(model_hash=result.report["model_hash"], files=files)


def fingerprint(path: Path) -> tuple[int, str]:
    """The size and the SHA-256 of a file."""
    with path.open("rb") as file:
        return path.stat().st_size, hashlib.file_digest(file, "sha256").hexdigest()


def _is_published(name: str) -> bool:
    """A peer gives this name. A script with several runs has a folder for each."""
    run, is_below, file = name.rpartition("/")
    return file in _FILES and (not is_below or bool(_RUN_NAME.fullmatch(run)))


def read_part(folder: Path, request: FetchPart) -> FilePart:
    """Answer a request from a published folder. Raises CourseError and OSError."""
    if not _is_published(request.name):
        raise CourseError("a training publishes no such file")
    with (folder / request.name).open("rb") as file:
        file.seek(request.offset)
        return FilePart(wrapped(file.read(_PART)))


async def download(leader: Peer, job: str, result: TrainingOutcome, folder: Path) -> None:
    """Get the files that a folder lacks, and check them against the signed result. Raises P2pflError and OSError."""
    if len(result.files) > _MOST_FILES or not all(map(_is_published, result.files)):
        raise CourseError(f"{leader.label} has signed files that no training publishes; ask a site for a copy")
    await asyncio.to_thread(folder.mkdir, exist_ok=True)
    for name, (size, digest) in result.files.items():
        # A stopped job may have been fetched before, from a site that was a round behind.
        if (folder / name).exists() and await asyncio.to_thread(fingerprint, folder / name) == (size, digest):
            continue
        await asyncio.to_thread((folder / name).parent.mkdir, exist_ok=True)
        if size > shutil.disk_usage(folder).free / 2:
            raise CourseError(f"{name} has {size:,} bytes, over half of the free space in {folder}; make room")
        with whole_file(folder / name, shared=True) as part:
            with part.open("wb") as file:
                while file.tell() < size:
                    got = await ask_across_links(leader, FetchPart(job, name, file.tell()))
                    if not got.data.nbytes:
                        break  # the file is shorter than was signed, which the check below reports
                    file.writelines(got.data.buffers)
            if await asyncio.to_thread(fingerprint, part) != (size, digest):
                raise CourseError(f"{name} of {leader.label} is not the file that it has signed; ask a site for a copy")


def common_report(run: Result, classes: Sequence[str]) -> dict[str, Any]:
    """The published report.json. It has no metric of a single site, and none in a course with noise."""
    shape, own = CourseShape(run.config), run.report.get("verdict", {})
    verdict = Verdict(scope="metrics leave the sites only if metrics.pooled covers them all, in a course without noise")
    if shape.noise_mode == "plain" and own.get("pooled_sites") == shape.seats:
        cause = own["cause"] and "the sites' own verdicts name the likely cause"
        verdict = Verdict(
            quality=quality_in(run), scope=own["scope"], pooled_sites=shape.seats, split=own["split"], cause=cause
        )
    return {"model_hash": run.report["model_hash"], "verdict": verdict.entries(classes), "fetched": True}
