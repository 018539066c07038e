"""Notes what the sites of a history give, get and are told."""

import re
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from tests.script.course_backend.histories.plan import ROUNDS, Plan

BEFORE, AFTER = -1, ROUNDS  # stand for the round of a call outside of the loop
TOLERANCE = 2e-4  # above the rounding of masked sums, and far below the smallest site's share


def sites_in(row):
    return {site for site, value in enumerate(row) if abs(value) > TOLERANCE}


def rounds_in(model):
    return max((number + 1 for number, row in enumerate(model) if sites_in(row)), default=0)


def is_close(one, other):
    return np.allclose(one, other, rtol=0, atol=TOLERANCE)


@dataclass(eq=False)
class Note:
    time: float
    site: int
    start: int
    """Counts the starts of that site's script."""
    kind: str
    round: int | None = None
    model: np.ndarray | None = None
    result: np.ndarray | None = None
    contributors: set[int] | None = None
    counted: bool | None = None
    local: list[int] | None = None
    text: str = ""
    run: int = 0
    """The one that the site's script is in. A server's notes all have 0."""
    parameter: float | None = None
    """The part of the model that the server's optimizer moves."""

    def __str__(self):
        facts = {name: getattr(self, name) for name in ("round", "contributors", "counted", "local", "parameter")}
        if self.model is not None:
            facts["model"] = "|".join("".join(map(str, sorted(sites_in(row)))) for row in self.model)
        if self.result is not None:
            facts["result"] = self.result[0].round(3).tolist()
        shown = " ".join(f"{name}={value}" for name, value in facts.items() if value is not None)
        where = f"node {self.site} run {self.run}" if self.site >= 0 else f"node {self.site}"
        return f"{self.time:7.2f} {where} {self.kind} {shown} {self.text}".rstrip()


class Breach(NamedTuple):
    rule: str
    note: Note
    detail: object = ""

    def __str__(self):
        return f"{self.rule}: {self.note}  {self.detail}".rstrip()


@dataclass
class Record:
    plan: Plan
    notes: list[Note] = field(default_factory=list)

    def of(self, *kinds, **fields):
        found = (note for note in self.notes if note.kind in kinds)
        return [note for note in found if all(getattr(note, name) == value for name, value in fields.items())]

    def of_run(self, run):
        """The history of one run. A script that is started again passes through the runs that it has finished."""
        return Record(self.plan, [note for note in self.notes if note.run == run or note.kind == "start"])

    def has_late_company(self, note):
        """Whether this site and another were both away when the first site closed, and have met again since.

        In gossip they are then like one side of a split: they cannot know that the run is over.
        """
        closed = self.of("closed")
        if not closed:
            return False
        outages = [each for each in self.plan.faults if each.kind in ("hang", "kill")]
        late = {each.nodes[0] for each in outages if each.begin < closed[0].time < each.end <= note.time}
        return note.site in late and len(late) > 1

    def was_warned(self, note, pattern, since=0.0):
        """Whether this start of the site's script has had such a warning."""
        warnings = self.of("warning", site=note.site, start=note.start)
        return any(re.search(pattern, each.text) for each in warnings if each.time >= since)

    def is_repeated(self, note, kind):
        """Whether the site has given a value for this round twice, so that a result may have its earlier one."""
        return sum(each.time <= note.time for each in self.of(kind, site=note.site, round=note.round)) > 1

    def shares(self, sites):
        """Each site's share in the weighted mean of these."""
        weights = np.array([weight if site in sites else 0.0 for site, weight in enumerate(self.plan.weights)])
        return weights / (weights.sum() or 1)

    def __str__(self):
        lines = [(note.time, str(note)) for note in self.notes]
        for fault in self.plan.faults:
            lines.append((fault.begin, f"{fault.begin:7.2f} FAULT {fault.kind} of {fault.nodes}"))
            lines.append((fault.end, f"{fault.end:7.2f} END OF {fault.kind} of {fault.nodes}"))
        return "\n".join(text for _, text in sorted(lines, key=lambda line: line[0]))
