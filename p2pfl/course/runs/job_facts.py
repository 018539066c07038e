"""Words what has made a fetched run, and what has gone wrong in it. The texts may come from peers."""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from p2pfl.course.runs.fetched_scripts import FetchedScript, ScriptOrigin
from p2pfl.course.runs.verdict_lines import WARNING
from p2pfl.text import joined

if TYPE_CHECKING:
    from p2pfl.host.monitoring.status import CountedMember

__all__ = ["code_of", "code_warnings", "counted_sites", "job_lines", "moment", "run_warnings"]

_DIGEST_CHARACTERS = 8  # enough to tell the versions of one project apart

Rows = Sequence[Mapping[str, Any]]


def moment(seconds: float) -> str:
    """The local date and time, with the zone."""
    try:
        return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(seconds))
    except OverflowError, OSError, ValueError:  # a peer's number
        return "an impossible time"


def code_of(origin: ScriptOrigin) -> str:
    """A few words for the code of a job."""
    digests = set(origin.digests.values())
    return f"code {digests.pop()[:_DIGEST_CHARACTERS]}" if len(digests) == 1 else "mixed code"


def code_warnings(jobs: Mapping[str, FetchedScript]) -> list[str]:
    """The sentences that a comparison of these jobs, given by their labels, needs about their code."""
    warnings = []
    codes = set()
    for label, job in jobs.items():
        if job.origin is None:
            continue
        if _is_mixed(job.origin):
            warnings.append(f'The sites of "{label}" ran different code.')
        else:
            codes.add(code_of(job.origin))
        if any(map(_is_mixed, job.origin.earlier)) or any(_changed_sites(*pair) for pair in _handovers(job.origin)):
            warnings.append(f'"{label}" continues a job with other code.')
    if len(codes) > 1:
        warnings.append("These jobs ran different code, as their labels show.")
    return warnings


def job_lines(job: FetchedScript, rows: Rows) -> list[str]:
    """All that is known about a run, with its warnings first."""
    lines = [f"{WARNING}{warning}" for warning in run_warnings(job)]
    lines.append(f"script: {job.script} {job.arguments}".rstrip())
    if job.origin is None:
        return [*lines, "its sites, code and times were not recorded"]
    lines += [f"job {_times(job.origin)}", *_code_lines(job.origin)]
    for site in counted_sites(job, rows):
        if site.missed:
            lines.append(f"{site.name} was missing in {_rounds(site.missed)}")
    for earlier in reversed(job.origin.earlier):
        reason = f": {earlier.unfinished}" if earlier.unfinished else ""
        lines.append(f"it continues job {_times(earlier)}{reason}")
        if earlier.digests != job.origin.digests:
            lines += [f"that job had {line}" for line in _code_lines(earlier)]
    return lines


def counted_sites(job: FetchedScript, rows: Rows) -> list[CountedMember]:
    """Each site with the rounds that have it and those that lack it. Empty if the rows name nobody."""
    from p2pfl.host.monitoring.status import CountedMember  # noqa: PLC0415 - it loads asyncio, which `report` spares

    counted = {row["round"]: set(map(str, row["counted"])) for row in rows if row.get("counted")}
    if not counted:
        return []
    sites = set(job.origin.digests if job.origin else ()).union(*counted.values())
    return [
        CountedMember(
            site,
            took_part=_ranges([round for round, names in counted.items() if site in names]),
            missed=_ranges([round for round, names in counted.items() if site not in names]),
        )
        for site in sorted(sites)
    ]


def run_warnings(job: FetchedScript) -> Iterator[str]:
    """Those that follow from the origin of a run, and those that it has given itself."""
    if job.origin is not None:
        if job.origin.unfinished:
            yield f"the job is unfinished: {job.origin.unfinished}"
        if _is_mixed(job.origin):
            yield "its sites ran different code"
        for before, after in _handovers(job.origin):
            if changed := _changed_sites(before, after):
                yield f"the code changed at {joined(changed, len(changed))} before job {after.job} continued the run"
    yield from job.warnings


def _is_mixed(origin: ScriptOrigin) -> bool:
    return len(set(origin.digests.values())) > 1


def _handovers(origin: ScriptOrigin) -> Iterator[tuple[ScriptOrigin, ScriptOrigin]]:
    return pairwise((*origin.earlier, origin))


def _changed_sites(before: ScriptOrigin, after: ScriptOrigin) -> list[str]:
    """The sites of both jobs whose code differs between them."""
    return sorted(site for site, digest in after.digests.items() if before.digests.get(site, digest) != digest)


def _times(origin: ScriptOrigin) -> str:
    times = {"submitted": origin.submitted, "started": origin.started, "ended": origin.ended}
    known = (f"{event} {moment(seconds)}" for event, seconds in times.items() if seconds is not None)
    return f"{origin.job} of {origin.submitter}, {', '.join(known)}"


def _code_lines(origin: ScriptOrigin) -> list[str]:
    sites: defaultdict[str, list[str]] = defaultdict(list)
    for site, digest in sorted(origin.digests.items()):
        sites[digest].append(site)
    return [f"code {digest} at {joined(names, len(names))}" for digest, names in sites.items()]


def _ranges(rounds: Sequence[int]) -> list[tuple[int, int]]:
    ranges: list[tuple[int, int]] = []
    for round in rounds:
        if ranges and ranges[-1][1] == round - 1:
            ranges[-1] = (ranges[-1][0], round)
        else:
            ranges.append((round, round))
    return ranges


def _rounds(ranges: Sequence[tuple[int, int]]) -> str:
    noun = "round" if ranges[0][0] == ranges[-1][1] else "rounds"
    return f"{noun} {', '.join(str(first) if first == last else f'{first} to {last}' for first, last in ranges)}"
