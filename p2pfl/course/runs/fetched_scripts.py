"""The run folder that the submitter of a script's job fetches: its rounds, its model and this report."""

from pathlib import Path

import msgspec

from p2pfl.course.run_files import REPORT

__all__ = ["FetchedScript", "ScriptOrigin", "fetched_runs", "fetched_script"]


class ScriptOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """The job that has made a run, as its signed texts tell it. Any text may come from a peer."""

    job: str
    submitter: str
    digests: dict[str, str]
    """That of each site's code, by the site's name."""
    submitted: float
    started: float | None = None
    ended: float | None = None
    """For these three: seconds since 1970. None if that has not happened, or is unknown."""
    unfinished: str = ""
    """The reason why the job has ended before its script did; empty for a job that is done."""
    earlier: tuple[ScriptOrigin, ...] = ()
    """The jobs that this one has continued, the first one first."""


class FetchedScript(msgspec.Struct, frozen=True, tag_field="kind", tag="fetched script"):
    """The content of report.json."""

    script: str
    arguments: str
    """Those of the submitter."""
    model: str = ""
    """Words for the model; empty if the script has only pooled numbers."""
    warnings: tuple[str, ...] = ()
    """Those of the run, and those for whoever loads the model."""
    origin: ScriptOrigin | None = None
    """The submitter's own service adds it. None: unknown."""


def fetched_script(folder: Path) -> FetchedScript | None:
    """The report of such a run; None for any other folder."""
    try:
        return msgspec.json.decode((folder / REPORT).read_bytes(), type=FetchedScript)
    except OSError, msgspec.DecodeError:
        return None


def fetched_runs(folder: Path) -> list[Path]:
    """The runs in the folder of a job: the folder itself, or one below it for each `run=` of the script."""
    if fetched_script(folder) is not None:
        return [folder]
    return sorted(file.parent for file in folder.glob(f"*/{REPORT}") if fetched_script(file.parent) is not None)
