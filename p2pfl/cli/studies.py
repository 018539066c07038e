"""The commands that talk to the service of this folder: `sites`, `submit`, `jobs` and `publish`."""

import textwrap
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import msgspec

from p2pfl.course.catalogue import entry_of
from p2pfl.course.kinds import kind_of_family
from p2pfl.course.model_inputs import INPUTS
from p2pfl.course.runs.method_results import print_result, result_entries, result_files
from p2pfl.course.runs.summaries import Result
from p2pfl.course.runs.verdict_lines import print_verdict
from p2pfl.errors import ConfigError, require
from p2pfl.studies.jobs.jobs import DataOffer, JobView, StudyView, local_time
from p2pfl.studies.jobs.script_request import SCRIPT
from p2pfl.studies.sites.control import SiteClient
from p2pfl.terminal.console import Display
from p2pfl.terminal.options import Positional
from p2pfl.terminal.parser import parse, values_of
from p2pfl.text import one_line

__all__ = ["jobs_command", "publish_command", "sites_command", "submit_command"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceOptions:
    """The options that these commands share."""

    folder: Path = Path()
    """The folder in which `p2pfl serve` runs."""
    json: bool = False
    """One JSON object per line on stdout instead of text."""

    def opened(self) -> tuple[SiteClient, Display]:
        """The service, and the output."""
        return SiteClient(self.folder), Display(as_json=self.json, total=0, bar=False)


@dataclass(frozen=True, slots=True)
class SitesOptions(ServiceOptions):
    """List the sites and analysts of this federation: who is online, with which data and rules."""

    files: str = field(default="", kw_only=True)
    """The name of a script of this site: list the SHA-256 of each file that its digest covers, and no sites."""


@dataclass(frozen=True, slots=True)
class SubmitOptions(ServiceOptions):
    """Give a course to the sites that offer these data, or have sites run a script that they list. Wait for the job,
    and fetch its result. Ctrl-C leaves it running."""

    course: Positional[Path] = Path("course.toml")
    """The course file. The sites replace its data.source and its number of nodes."""
    data: str = ""
    """The name of the data, as `p2pfl sites` shows it."""
    at: tuple[str, ...] = field(default=(), kw_only=True)
    """The names of the sites to ask. By default, all that offer the data."""
    expires_hours: float = 168.0
    """The job ends after this time, if a site is still away or has not agreed."""
    wait: bool = True
    """Wait for the end of the job."""
    study: str = ""
    """The beginning of the id of your study that the job belongs to, as `p2pfl jobs` shows it."""
    script: str = field(default="", kw_only=True)
    """In place of a course: the name of a script, as `p2pfl sites` shows it. Its arguments come last, after --."""


@dataclass(frozen=True, slots=True)
class JobsOptions(ServiceOptions):
    """List the studies and jobs of this site, or act on one."""

    action: Positional[Literal["list", "show", "approve", "refuse", "cancel", "fetch", "continue", "page"]] = "list"
    """`show` prints terms and a study's log, `cancel` also ends a study, `fetch` stores a result, `continue` goes on
    with a script's job that has stopped, and `page` prints the link of the approval page."""
    job: Positional[str] = ""
    """The beginning of the id of a job or a study."""
    runs: Path = Path("runs")
    """The folder for fetched results."""


@dataclass(frozen=True, slots=True)
class PublishOptions(ServiceOptions):
    """Serve the present content of a data set's file and dictionary. Until then, jobs read a frozen copy."""

    data: Positional[str]
    """The name of the data in site.toml."""
    erase: bool = field(default=False, kw_only=True)
    """Also delete all earlier copies of the table, as after removing a patient who has withdrawn."""


def sites_command(arguments: list[str]) -> int:
    """Run `p2pfl sites`. Like the others, it returns the exit code and raises UserError."""
    options = parse(SitesOptions, arguments, "p2pfl sites")
    if options.files:
        _list_files(options)
        return 0
    service, display = options.opened()
    for site in service.sites():
        display.row("site", **msgspec.to_builtins(site))
        lines = [f"{site.name}: {'this site' if site.is_own else 'online' if site.is_online else 'away'}"]
        _print(display, [*lines, *(line for offer in site.offers for line in _offer_lines(offer))])
    return 0


def _list_files(options: SitesOptions) -> None:
    """Print lines as `sha256sum` does. They come from the disk, so the names of a site's files never travel."""
    from p2pfl.studies.scripts.served_script import project_of  # noqa: PLC0415 - loads a whole node
    from p2pfl.studies.sites.site_file import read_site_file  # noqa: PLC0415 - the same
    from p2pfl.studies.trainings.script_project import ProjectReader  # noqa: PLC0415 - the same

    scripts = read_site_file(options.folder).scripts
    name = options.files.removesuffix(".py")
    if name not in scripts:
        own = f"this site lists only {', '.join(sorted(scripts))}" if scripts else "this site lists no script"
        raise ConfigError(f"--files is {name!r}, but {own}; run this at a site that lists it")
    display = Display(as_json=options.json, total=0, bar=False)
    for file, digest in ProjectReader(project_of(scripts[name], options.folder)).file_digests().items():
        display.row("file", path=file, sha256=digest)
        if not options.json:
            print(f"{digest}  {one_line(file)}")  # noqa: T201 - for `diff`, so no line may be wrapped


def _offer_lines(offer: DataOffer) -> list[str]:
    left = [] if offer.epsilon_left is None else [f"epsilon left: {offer.epsilon_left:.3g}"]
    rules = f"    {'; '.join((*offer.rules, *left))}"
    if offer.digest:
        return [f"  script {offer.name}, {offer.digest[:12]}", *(f"    {each}" for each in offer.columns), rules]
    return [f"  {offer.name}, version {offer.version}: {', '.join(offer.columns)}", f"    {offer.answers}", rules]


def submit_command(arguments: list[str]) -> int:
    """Run `p2pfl submit`."""
    options, words = _parsed_submission(arguments)
    service, display = options.opened()
    job = service.job(_submitted(service, options, words))
    _announce(display, job)
    if options.wait:
        _follow(service, display, job, Path("runs"))
    else:
        display.row("job", **msgspec.to_builtins(job))
    return 0


def _announce(display: Display, job: JobView) -> None:
    _print(display, [f"job {job.id[:8]} at {', '.join(job.sites)}; it goes on without this command"])
    if advice := _first_advice(job):
        _print(display, [advice])


def _first_advice(job: JobView) -> str:
    """That on different code, which a quick job would not wait long enough to tell."""
    return job.advice if job.method == SCRIPT else ""


def _follow(service: SiteClient, display: Display, job: JobView, runs: Path) -> None:
    """Wait for a job that is announced, and fetch its result. Raises CourseError unless it is done."""
    job = service.follow(job.id, display.line, advised=_first_advice(job))
    display.row("job", **msgspec.to_builtins(job))
    if job.is_stopped:
        raise service.fetch_stopped(job, runs / job.id[:8])
    _fetch(service, display, job, runs)


def _parsed_submission(arguments: list[str]) -> tuple[SubmitOptions, list[str]]:
    """The command's options, and the words for a script."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    if not values_of("--script", arguments[:end]):  # then a course may follow --
        return parse(SubmitOptions, arguments, "p2pfl submit"), []
    try:
        return parse(SubmitOptions, arguments[:end], "p2pfl submit"), arguments[end + 1 :]
    except ConfigError as error:
        raise ConfigError(f"{error}, and put the script's own arguments last, after --") from error


def _submitted(service: SiteClient, options: SubmitOptions, words: list[str]) -> str:
    seconds = 3600 * options.expires_hours
    if options.script:
        has_course = bool(options.data or options.study) or options.course != SubmitOptions().course
        require(not has_course, "--script takes no course, --data or --study; put the script's arguments after --")
        return service.submit_script(options.script, words, seconds, at=options.at)
    require(bool(options.data), "--data is missing; name the data, as `p2pfl sites` shows them, or a --script")
    from p2pfl.course.config import written_tables  # noqa: PLC0415 - only a course needs all its settings

    tables = written_tables(options.course)
    return service.submit(tables, options.data, seconds, at=options.at, study=options.study)


def jobs_command(arguments: list[str]) -> int:
    """Run `p2pfl jobs`."""
    options = parse(JobsOptions, arguments, "p2pfl jobs")
    (service, display), action = options.opened(), options.action
    if action == "page":
        display.line(link := service.page())
        display.row("page", link=link)
        return 0
    if action == "continue":
        require(bool(options.job), "the job is missing; write p2pfl jobs continue ID, with an id from `p2pfl jobs`")
        job = service.job(service.continue_job(options.job))
        _announce(display, job)
        _follow(service, display, job, options.runs)
        return 0
    if action == "list":
        jobs = service.jobs()
        _print(display, [line for each in jobs for line in _summary(each)] or ["there are no jobs yet"])
    else:
        require(bool(options.job), f"the job is missing; write p2pfl jobs {action} ID, with an id from `p2pfl jobs`")
        act = {"approve": service.approve, "refuse": service.refuse, "cancel": service.cancel}.get(action, service.job)
        jobs = [job := service.wait(options.job, 0) if action == "fetch" else act(options.job)]
        advice = [job.advice] if job.advice and action != "approve" else []
        _print(display, [f"{job.title}: {job.standing}", *advice, *(_details(job) if action == "show" else ())])
        if action == "show" and job.method == SCRIPT and (job.state in ("running", "done") or job.is_stopped):
            _print(display, [point.line for point in service.curves(job.id)])
        if action in ("show", "fetch"):
            _print(display, [f"WARNING: {each}" for each in job.warnings])
        if action == "fetch":
            _fetch(service, display, job, options.runs)
    for job in jobs:
        display.row("job", **msgspec.to_builtins(job))
    return 0


def publish_command(arguments: list[str]) -> int:
    """Run `p2pfl publish`."""
    options = parse(PublishOptions, arguments, "p2pfl publish")
    service, display = options.opened()
    offer = service.publish(options.data, erase=options.erase)
    display.line(f"this site now serves version {offer.version} of {offer.name}")
    _print(display, list(offer.notes))
    display.row("offer", **msgspec.to_builtins(offer))
    return 0


def _summary(job: JobView) -> list[str]:
    lines = [f"{job.id[:8]}  {local_time(job.created)}  {job.submitter}: {job.method} on {job.data}"]
    for text in ("; ".join(job.question()), job.standing):
        lines += (f"    {line}" for line in textwrap.wrap(one_line(text), 96, max_lines=2))
    return lines


def _study_details(job: JobView, study: StudyView) -> list[str]:
    lines = [f"{job.submitter} asks about {job.data}, until {local_time(job.expires)}", *job.question()]
    for title, names in (("columns", study.columns), ("methods", study.methods), ("partners", job.sites)):
        lines.append(f"{title}: {', '.join(map(one_line, names))}")
    lines += (f"  - {each}" for each in job.terms)
    if job.needs_approval:
        return [*lines, f"decide with `p2pfl jobs approve {job.id[:8]}`, or `refuse`"]
    if not study.log:
        return [*lines, "log of small differences at this site: none"]
    lines.append("log of small differences at this site, with the fewest persons that each question can show:")
    lines += (f"  {one_line(each.line)}" for each in study.log)
    return [*lines, "--json has the whole questions and findings"]


def _details(job: JobView) -> list[str]:
    if job.study is not None:
        return _study_details(job, job.study)
    asked = f"{job.submitter} asks for {job.method} on {job.data} at {', '.join(job.sites)}"
    objections = (f"objection: {each}" for each in job.objections)
    absent = (f"{name} is left out: {reason}" for name, reason in job.left_out.items())
    end = f"expires {local_time(job.expires)}; folder {job.folder}"
    return [*objections, asked, *absent, *job.question(), *job.terms, end]


def _fetch(service: SiteClient, display: Display, job: JobView, runs: Path) -> None:
    """Store the result of a job. Raises CourseError if it has none."""
    folder = runs / job.id[:8]
    result = b"" if job.is_stopped else service.result(job.id)
    if not kind_of_family(entry_of(job.method).kind).trains:
        print_result(display, report := result_entries(job.method, result) | {"fetched": True})
        stored = {"report.json": msgspec.json.encode(report), "course.json": msgspec.json.encode(job.course)}
        try:
            if (reading := Path(job.folder, INPUTS)).exists():  # only at a site that has added rows
                stored[INPUTS] = reading.read_bytes()
            folder.mkdir(parents=True, exist_ok=True)
            for name, content in (result_files(report) | stored | {"metrics.jsonl": b""}).items():
                (folder / name).write_bytes(content)
        except OSError as error:
            raise ConfigError(f"{folder}: {error.strerror}; fetch the job again, with another --runs") from error
    elif job.method == SCRIPT:
        service.fetch(job.id, folder)
        if job.is_stopped:
            display.line(f"this run is unfinished; its submitter goes on with `p2pfl jobs continue {job.id[:8]}`")
    else:
        print_verdict(display, Result.read(service.fetch(job.id, folder), may_be_empty=True).report)
    display.line(f"run folder {folder}")
    display.row("result", folder=str(folder))


def _print(display: Display, lines: list[str]) -> None:
    for line in lines:  # a peer's text must not begin a line of its own
        display.line(" ".join(line.splitlines()))
