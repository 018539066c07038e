"""Finds the members and the record in the folder of a simulated or launched script; see rehearsals.py."""

import hashlib
import os
import re
from pathlib import Path

import msgspec

from p2pfl.course.runs.group_runs import group_runs
from p2pfl.course.runs.rehearsals import REHEARSAL, Rehearsal
from p2pfl.errors import ConfigError, JournalError, require
from p2pfl.host.monitoring.status_file import is_in_group, is_of_group

__all__ = [
    "COURSE_RUN",
    "MEMBER_KEY",
    "course_home",
    "course_runs",
    "is_course_run",
    "is_launched",
    "is_of_script",
    "member_folder",
    "members_in",
    "read_rehearsal",
    "run_title",
    "scripts_in",
    "several_courses",
]

MEMBER_KEY = "identity.key"
"""A launched member has this file. A simulated one has none, since its identity follows from the seed."""
COURSE_RUN = "course"
"""The run folder within `course_home`."""
_COURSES = "courses"


def course_home(member: Path, run: str) -> Path:
    """The folder in which a node keeps a run of a script that is a course."""
    is_plain = re.fullmatch(r"[a-z0-9][a-z0-9_.-]{0,99}", run)  # some file systems ignore the case
    return member / _COURSES / (run if is_plain else f"_{run and hashlib.sha256(run.encode()).hexdigest()[:16]}")


def is_course_run(path: Path) -> bool:
    return path.name == COURSE_RUN and path.absolute().parent.parent.name == _COURSES


def run_title(folder: Path) -> str:
    """The name of the run in a run folder; empty if `course_home` could not use the name that a script gave."""
    return re.sub(r"^_.*", "", folder.absolute().parent.name) if is_course_run(folder) else folder.name


def course_runs(path: Path) -> list[Path]:
    """The run folders of a script's courses that a path has or is, the latest first."""
    found = (*path.glob(f"{_COURSES}/*/{COURSE_RUN}"), path / COURSE_RUN, path)
    homes = filter(is_course_run, found)
    begun = {each: file.stat().st_mtime for each in homes if (file := each / "metrics.jsonl").is_file()}
    return sorted(begun, key=begun.__getitem__, reverse=True)


def several_courses(path: Path) -> list[Path]:
    """The runs of a server or a site that has more than one, the latest first. A single one goes by the node's path."""
    runs = course_runs(path)
    return [run.parent for run in runs] if len(runs) > 1 else []


def members_in(folder: Path) -> list[Path]:
    """The folders of the members, without those of baselines."""
    return [path for path in sorted(folder.glob("site-[0-9]*/*")) if is_of_group(path) or course_runs(path)]


def is_of_script(path: Path) -> bool:
    """Whether `p2pfl simulate` or `p2pfl launch` has run a script in this folder, or a node the course of one."""
    has_record = os.path.isfile(path / REHEARSAL)  # noqa: PTH113 - `is_file` fails in a folder of another user
    members = members_in(path) or members_in(path / "alone")  # the baselines run first
    return (has_record or bool(members or course_runs(path))) and not is_in_group(path)


def is_launched(path: Path) -> bool:
    """Whether this is the folder of a script whose members were processes, on real time."""
    has_keys = any((member / MEMBER_KEY).exists() for member in members_in(path))
    return is_of_script(path) and (has_keys or bool(course_runs(path)))


def scripts_in(root: Path) -> list[Path]:
    """The folders of scripts in a folder of runs. Baselines are no runs of their own."""
    return [] if is_of_script(root) else [path for path in sorted(root.glob("*/")) if is_of_script(path)]


def read_rehearsal(folder: Path) -> Rehearsal | None:
    """The record of a simulation; None unless one has come to an end here. Raises ConfigError."""
    file = folder / REHEARSAL
    cure = "simulate the script again, or delete this file to use the sites' folders without it"
    try:
        rehearsal = msgspec.json.decode(file.read_bytes(), type=Rehearsal)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(f"{file} cannot be read ({error.strerror}); check its owner and its permissions") from error
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{file} is damaged ({error}); {cure}") from error
    is_inside = "\0" not in rehearsal.member and _real(folder / rehearsal.member).is_relative_to(_real(folder))
    require(is_inside, f"{file} is damaged (its member {rehearsal.member!r:.80} is outside of the folder); {cure}")
    return rehearsal


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))  # `resolve` raises an error for a loop of links


def member_folder(path: Path) -> Path:
    """For a script's folder, that of the member with the last model. Any other path stays. Raises ConfigError."""
    if not is_of_script(path):
        return path
    for node in (path, *path.glob("server/*")):
        if runs := course_runs(node):
            return runs[0]
    rehearsal = read_rehearsal(path)
    if rehearsal is None:
        members = members_in(path)
        require(bool(members), f"{path} has only baselines so far; wait for its simulation, or start it again")
        return member_folder(max(members, key=_progress))
    require(bool(rehearsal.member), f"{path} has no model, since no site has joined a run; simulate the script again")
    member = path / rehearsal.member
    if runs := course_runs(member):
        return runs[0]
    require(is_in_group(member), f"{member} is no site's folder; name another one in {path}, or simulate again")
    return member


def _progress(member: Path) -> tuple[int, int]:
    runs = [*group_runs(member).values()]
    try:
        return len(runs), runs[0].state().step if runs else 0
    except JournalError:  # any intact member is better; if there is none, the reader of this one names the damage
        return -1, 0
