"""Makes the report on one run from its folder alone: the study, its rows, results, disclosures, limits and versions."""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.course.model_inputs import read_inputs
from p2pfl.course.runs.method_results import reading_result, result_of, shown_importance, shown_result
from p2pfl.course.runs.script_folders import is_course_run
from p2pfl.course.runs.summaries import Result
from p2pfl.course.runs.verdict_lines import WARNING, common_hash
from p2pfl.course.shape import OWN_MODEL, CourseShape
from p2pfl.course.status.html_page import document, grid
from p2pfl.course.status.sent import sent_totals
from p2pfl.course.status.stored import status_of
from p2pfl.data.changes import DataChange
from p2pfl.host.monitoring.status import NodeStatus, PrivacyAnswer
from p2pfl.host.monitoring.words import as_sentence, counted, listed, size
from p2pfl.results.report.group_document import POOLED_STYLE, pooled_sections
from p2pfl.results.report.markup import STYLE, bullets, facts, figure, paragraph, section
from p2pfl.results.report.results import curves, headline, measurements, method_parts, quality_in
from p2pfl.tables.results.shown import ShownResult
from p2pfl.tables.variables.design import Design

__all__ = ["report_document"]

_NAMED = 40  # columns, classes or sites in a list
_NOTE = "note: "
_HASHES = {
    "course": "Hash of the course",
    "model_hash": "Hash of the model",
    "result_hash": "Hash of the result",
    "run": "Name of the run",
    "peer_id": "Id of this site",
}


def report_document(result: Result) -> str:
    """The whole HTML file. Raises ConfigError if the folder is damaged."""
    report = _Report(result, status_of(result))
    training = {} if result.loops else {"The training by round": [curves(result)]}
    first: Mapping[str, Iterable[str]]
    if is_course_run(result.path):  # p2pfl has not seen a script's rows, and the pooled numbers are its result
        first, last = {**training, "The run": report.study()}, {}
    else:
        first, last = {"The study": report.study(), "From all rows to the used ones": report.flow()}, training
    parts = {
        **first,
        "Results": report.results(),
        "What was sent, and who could read it": report.disclosures(),
        "Limits": [bullets(report.limits())],
        "Versions and hashes": report.versions(),
        **last,
    }
    main = pooled_sections(result.loops) + "".join(section(title, blocks) for title, blocks in parts.items())
    return document(
        result.name,
        (report.status.about, report.title, report.summary),
        main,
        "",
        POOLED_STYLE if result.loops else STYLE,
    )


@dataclass(frozen=True)
class _Report:
    result: Result
    status: NodeStatus

    @property
    def _course(self) -> CourseShape:
        return CourseShape(self.result.config)

    @property
    def _is_without_noise(self) -> bool:
        """Whether the course says so. A Flower app does not."""
        return "privacy" in self.result.config and self._course.noise_mode == "plain"

    @cached_property
    def _shown(self) -> ShownResult:
        return shown_result(self.result.report) or shown_importance(self.result.report)

    @cached_property
    def _design(self) -> Design | None:
        return getattr(result_of(self.result.report), "design", None)

    @cached_property
    def _variables(self) -> tuple[str, Sequence[str], Sequence[str]]:
        """The label, its classes, and the columns that predict it."""
        if (design := self._design) is not None:
            label, classes = ("", None) if design.label is None else (design.label.name, design.label.values)
            return label, classes or (), [each.name for each in design.features]
        kinds = [each.kind for each in read_inputs(self.result.path).values()]
        if not any(kind.shape or kind.features for kind in kinds):  # such as statistics, which has no label
            return "", (), ()
        columns = dict.fromkeys(name.partition("=")[0] for kind in kinds for name in kind.features)
        return self._course.label_column, max((kind.classes for kind in kinds), key=len), [*columns]

    @property
    def _verdict(self) -> Mapping[str, Any]:
        verdict: Mapping[str, Any] = self.result.report.get("verdict", {})
        return verdict

    @property
    def title(self) -> str:
        label, method = self._variables[0], self.result.course
        if label and self._course.time_column:
            return f"The time until {label}, by {method}"
        return f"Predicting {label} with {method}" if label else f"{method} on {self._source}"

    @property
    def _source(self) -> str:
        if self._course.model_name == OWN_MODEL:  # [data] has only its unused default
            return "the sites' own data"
        return Path(self._course.source or "the sites' data").name

    @property
    def summary(self) -> str:
        if not self.result.report:
            return "This run has not ended, so it has no result yet."
        quality, sentence = quality_in(self.result), self._shown.sentence
        return f"{sentence and as_sentence(sentence)} {headline(quality) if quality else ''}".strip()

    def study(self) -> Iterator[str]:
        label, classes, columns = self._variables
        ended = self.status.ends and time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(self.status.ends))
        rounds = f", in {counted(self.status.round, 'round')}" * bool(self.status.round and not self._shown.sentence)
        person = self._course.person_column
        yield facts(
            {
                "Predicted": label or ("the class" if classes else ""),
                "Classes": classes and listed(classes, _NAMED),
                "Time": label and self._course.time_column,
                "From": columns and listed(columns, _NAMED),
                "Unit": person and f"persons, named by {person}",
                "Method": self.result.course + rounds,
                "Sites": self._sites(),
                "Held out": self._verdict.get("split"),
                "Ended": ended,
            }
        )

    def _sites(self) -> str:
        status = self.status
        if status.simulated:
            files = [Path(each).name for each in self._course.files]
            return f"simulated, from {listed(files, _NAMED) if files else self._source}"
        names = {each.seat: each.name for each in (status.coordinator, *status.members) if each is not None}
        if names and status.seat is not None:  # among peers, the members are only the others
            names[status.seat] = f"{status.name or f'seat {status.seat}'} (this site)"
        return listed([name for _, name in sorted(names.items())], _NAMED) if names else "not recorded"

    def flow(self) -> Iterator[str]:
        report, design = self.result.report, self._design
        with reading_result("data_changes"):
            own = msgspec.convert(report.get("data_changes", []), list[DataChange])
        agreed: Sequence[DataChange] = getattr(design or result_of(report), "changes", ())
        whose = "all files" if self.status.simulated else "this site's file"
        rows = [[f"Read from {whose}", f"{report['rows_read']:,}"]] if "rows_read" in report else []
        rows += map(_dropped, (each for each in own if each.kind == "rows_dropped"))
        rows += [["Left after reading", f"{report['rows_used']:,}"]] if len(rows) > 1 else []
        rows += (_dropped(each, " at all sites") for each in agreed if each.kind == "rows_dropped")
        quality, noisy = quality_in(self.result), not self._is_without_noise
        held = 0 if quality is None or self._verdict.get("on_training_rows") else quality.rows
        if design is not None and not noisy:
            rows.append(["Used at all sites together", f"{design.rows:,}"])
        if held:
            rows.append([f"Held out to measure the model, {self._verdict.get('scope')}".strip(", "), f"{held:,}"])
        if design is not None and noisy:  # its count has no held-out rows
            rows.append(["Learned from at all sites, with noise", f"{design.rows:,}"])
        elif design is not None and held:
            rows.append(["Left for training", f"{design.rows - held:,}"])
        yield grid(["", "rows"], rows) if rows else paragraph("This run has no record of its rows.")
        yield bullets(as_sentence(str(each)) for each in (*own, *agreed) if each.kind != "rows_dropped")

    def results(self) -> Iterator[str]:
        yield bullets(as_sentence(line) for line in self.result.verdict if not line.startswith((WARNING, _NOTE)))
        if (quality := quality_in(self.result)) is not None:
            yield from measurements(quality, self._variables[1])
        yield from method_parts(self._shown)
        yield paragraph(self._shown.legend)

    def disclosures(self) -> Iterator[str]:
        privacy, simulated = self.status.privacy, self.status.simulated
        yield paragraph("Nothing has left this host. On real hosts, the course would be as follows." * simulated)
        yield facts({"Who could read it": _answer(privacy.readers), "Epsilon spent": _answer(privacy.spent)})
        # Until a node has told its name, messages to it are recorded under the start of its id.
        names = {each.id[:10]: each.name for each in (self.status.coordinator, *self.status.members) if each}
        rows = [
            [as_sentence(each.kind), _recipients(each.to, names), f"{each.items:,}", size(each.bytes)]
            for each in (() if simulated else sent_totals(self.result.path))
        ]
        note = "Links are encrypted. sent.jsonl in the run folder has a line for each message."
        table = figure("Sent by this site", note, grid(["content", "to", "times", "size"], rows))
        yield table if rows else paragraph(_answer(privacy.left) * (not simulated))

    def limits(self) -> Iterator[str]:
        warnings = (line for line in self.result.verdict if line.startswith((WARNING, _NOTE)))
        yield from (as_sentence(line.removeprefix(WARNING).removeprefix(_NOTE)) for line in warnings)
        yield from map(as_sentence, self._shown.notes)
        if self.status.simulated:
            yield "This is a simulation on one host."
        if (quality := quality_in(self.result)) is not None:
            yield "The metrics hold for new rows like the measured ones. Other sites or later times may differ."
            if quality.interval is None:
                yield "The metrics of this run have no interval."
        if "rows_read" in self.result.report and not self._course.person_column:
            yield "Each row counts as one person. If a person has several, intervals are too narrow; set data.person."
        if self._is_without_noise and self.status.privacy.budget is None:  # a script may add noise of its own
            yield "No noise was added, so nothing limits what the result can tell about a single person."

    def versions(self) -> Iterator[str]:
        report = self.result.report
        versions = ", ".join(f"{name} {version}" for name, version in report.get("versions", {}).items())
        shown = {**report, "model_hash": common_hash(report) or None}
        hashes = {title: shown.get(name) for name, title in _HASHES.items()}
        yield facts(
            {
                "Software": versions or "not recorded",
                **hashes,
                "Seed": str(self._course.seed) * bool(self.result.config),
            }
        )


def _dropped(change: DataChange, where: str = "") -> list[str]:
    column = "" if change.column is None else f" (column {change.column})"
    return [f"Left out{where}, as {change.reason}{column}", "hidden" if change.count is None else f"{change.count:,}"]


def _recipients(recorded: Iterable[str], names: Mapping[str, str]) -> str:
    return listed([*dict.fromkeys(names.get(each, each) for each in recorded)])


def _answer(told: PrivacyAnswer) -> str:
    return f"{told.answer}. {told.detail}".strip()
