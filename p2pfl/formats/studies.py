"""Migrates the folders of standing sites, their signed jobs, and the states of vertical parties."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec

from p2pfl.formats.draft import Draft

__all__ = ["STEPS", "upgraded_job_text", "with_gains", "with_shown_directions"]

_MARK = "format.json"  # only the folder of a service has it
# Today's review finds these later in a job, or asks another site, and so would release a job that waits for them.
_NO_LONGER_FOUND = ("min_rows: ", "sites: the last job had other sites")
_SAME_DIRECTION = 1e-9  # as in logistic.py


def _convert_row_records(draft: Draft) -> None:
    """Up to 0.4.0, a `.rows` file was a bare list of sets, without the version of the data and the columns."""
    if not (draft.path / _MARK).exists():
        return
    for file in sorted([*draft.path.glob("data/*/rows/*.rows.sets"), *draft.path.glob("data/*/rows/*.rows")]):
        name = file.relative_to(draft.path).as_posix()
        # A damaged file is renamed too, so that the service refuses to start, and does not forget those answers.
        with suppress(OSError, msgspec.DecodeError):
            sets = msgspec.msgpack.decode(draft.read(name), type=list[bytes])
            draft.write(name, msgspec.msgpack.encode({"version": 0, "columns": None, "sets": sets}))
        if file.suffix == ".rows":
            draft.rename(name, f"{name}.sets")


class _Signed(msgspec.Struct):
    text: str


class _Job(msgspec.Struct):
    """The parts of job.json that tell its age."""

    signed: _Signed
    objections: list[str] = []
    held_for: list[str] = []


def _keep_jobs_held(draft: Draft) -> None:
    """Jobs up to 0.4.0 lack `left_out`, and were held by other rules. They still wait for a person."""
    if not (draft.path / _MARK).exists():
        return
    for file in sorted(draft.path.glob("jobs/*/job.json")):
        name = file.relative_to(draft.path).as_posix()
        with suppress(OSError, msgspec.DecodeError):  # the service reports a damaged file
            content = draft.read(name)
            job = msgspec.json.decode(content, type=_Job)
            reasons = [text for text in job.objections if text.startswith(_NO_LONGER_FOUND)]
            if not reasons or job.held_for:
                continue
            if msgspec.json.decode(job.signed.text, type=dict[str, Any]).get("left_out") is None:
                stored = msgspec.json.decode(content, type=dict[str, Any])
                draft.write(name, msgspec.json.encode(stored | {"held_for": reasons}))


def upgraded_job_text(text: str) -> str:
    """The signed text of a job in today's form. A script's job of 0.9.0 has null for the sites that it leaves out."""
    # Within a string of JSON, the quotation marks would be escaped.
    return text.replace('"left_out":null', '"left_out":[]')


def with_shown_directions(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """The state of a passive party of `vertical-logistic`. In 0.1.0, it lacked the directions that scores have shown.

    Those of its last two scores are all that it still knows.
    """
    if "shown" in state:
        return state
    import numpy as np  # noqa: PLC0415 - most readers of a folder do not need it

    shown = np.zeros((len(state["ahead"]), 0))
    for name in ("before.ahead", "ahead"):
        coefficients = np.asarray(state[name])
        new = coefficients
        for _ in range(2):  # twice, to remove rounding errors
            new = new - shown @ (shown.T @ new)
        length = np.linalg.norm(new)
        if length > _SAME_DIRECTION * np.linalg.norm(coefficients):
            shown = np.column_stack([shown, new / length])
    return {**state, "shown": shown}


def with_gains(kept: Mapping[str, Any], shape: tuple[int, ...]) -> Mapping[str, Any]:
    """The state of the active party of vertical trees. Up to 0.2.0, it lacked the gains of its splits."""
    import numpy as np  # noqa: PLC0415 - most readers of a folder do not need it

    return kept if "gains" in kept else {**kept, "gains": np.zeros(shape)}


STEPS = (_convert_row_records, _keep_jobs_held)
