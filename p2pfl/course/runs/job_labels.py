"""Names fetched jobs by what differs between them, since their ids tell a reader nothing."""

import re
import shlex
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path

from p2pfl.course.runs.fetched_scripts import FetchedScript, ScriptOrigin
from p2pfl.course.runs.job_facts import code_of, moment

__all__ = ["job_labels"]

_OPTION = re.compile(r"--?[^\d.]")  # a negative number is a value


def job_labels(jobs: Mapping[Path, FetchedScript]) -> dict[Path, str]:
    """A label for each folder: the arguments and the code that not all jobs have, and the job that it continues.

    Equal labels get what else differs.
    """
    settings = {path: _settings(job.arguments) for path, job in jobs.items()}
    has_one_script = len({job.script for job in jobs.values()}) == 1
    labels = {}
    for path, job in jobs.items():
        own = [each for each in settings[path] if not all(each in other for other in settings.values())]
        labels[path] = " ".join(own if has_one_script else [job.script, *own])
    if any(labels.values()):
        labels = {path: label or "defaults" for path, label in labels.items()}
    origins = {path: job.origin for path, job in jobs.items() if job.origin is not None}
    has_one_code = len(set(map(code_of, origins.values()))) == 1
    for path, origin in origins.items():
        if not has_one_code:
            labels[path] = _extended(labels[path], code_of(origin))
        if origin.earlier and len(jobs) > 1:  # a job that is alone keeps the name of its folder
            labels[path] = _extended(labels[path], f"continues {origin.earlier[-1].job[:8]}")
    runs_of_job = Counter(origin.job for origin in origins.values())
    traits: list[Callable[[ScriptOrigin], str]] = [_sites_words(origins), lambda job: moment(job.submitted)]
    for trait in traits:
        labels = _told_apart(labels, {path: trait(origin) for path, origin in origins.items()})
    labels = _told_apart(labels, {path: path.name for path, origin in origins.items() if runs_of_job[origin.job] > 1})
    labels = _told_apart(labels, {path: path.name for path in jobs})
    return _told_apart(labels, {path: path.parent.name for path in jobs})


def _settings(arguments: str) -> list[str]:
    """The arguments, each option together with its values.

    >>> _settings("--shift -1 -e 3 --fast model.depth=2 --name 'a b'")
    ['--shift -1', '-e 3', '--fast', 'model.depth=2', '--name a b']
    """
    try:
        words = shlex.split(arguments)
    except ValueError:  # an open quote; the text is a peer's
        words = arguments.split()
    settings: list[str] = []
    takes_values = False
    for word in words:
        if takes_values and not _OPTION.match(word) and "=" not in word:
            settings[-1] += f" {word}"
        else:
            settings.append(word)
            takes_values = bool(_OPTION.match(word)) and "=" not in word
    return settings


def _sites_words(origins: Mapping[Path, ScriptOrigin]) -> Callable[[ScriptOrigin], str]:
    """Words a job's sites by those that only other jobs had."""
    everyone = {site for origin in origins.values() for site in origin.digests}

    def words(origin: ScriptOrigin) -> str:
        absent = sorted(everyone - origin.digests.keys())
        return f"without {' and '.join(absent)}" if absent else "all sites"

    return words


def _told_apart(labels: Mapping[Path, str], traits: Mapping[Path, str]) -> dict[Path, str]:
    """Add a trait to each label that is shared with a job of another trait."""
    longer = dict(labels)
    for path, trait in traits.items():
        if any(labels[other] == labels[path] and traits.get(other) != trait for other in labels):
            longer[path] = _extended(labels[path], trait)
    return longer


def _extended(label: str, trait: str) -> str:
    return f"{label}, {trait}" if label else trait
