"""The command `p2pfl audit`: shows what a curious server or neighbour recovers in a simulation of a course."""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.cli.main import loading
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import check_end
from p2pfl.course.options import CourseOptions, parse_options, unnamed_data_notes
from p2pfl.course.permission import code_notes
from p2pfl.errors import require
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.system.atomic import whole_file
from p2pfl.terminal.console import Display, writing
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.help import HelpPage

if TYPE_CHECKING:
    from p2pfl.course.audit.eavesdropping import Eavesdropper
    from p2pfl.course.audit.findings import Audit
    from p2pfl.course.audit.rows import RowAudit

__all__ = ["AuditOptions", "audit_command"]

_ROUNDS = 30
_HELP = HelpPage("seat to rounds seconds property train.batch-size privacy.mode privacy.epsilon json")


@dataclass(frozen=True, slots=True)
class AuditOptions(CourseOptions):
    """Simulate a course, and attack what its server, or a neighbour, receives of one seat.

    The attacks try to recover examples, to tell which examples were trained on, to infer a property of the site, and to
    draw its classes. In a course on tables or a vertical one, they try to recover single rows. Each is compared with
    guessing. An attack that fails does not show that the course is safe.
    """

    seat: int = 1
    """The seat whose examples are attacked."""
    to: Path = Path("audit.html")
    """The page with the pictures. It shows true examples."""
    rounds: int | None = None
    """The most rounds that are simulated: by default 30; all in a vertical course or one on tables. The noise is still
    that of all course.rounds."""
    seconds: float = 60.0
    """The most time for the simulation, and for each attack."""
    property: str = ""
    """The feature of a table whose high values the attacker looks for; by default the first. Images have brightness."""

    def __post_init__(self) -> None:
        require(self.rounds is None or self.rounds > 0, f"--rounds is {self.rounds}; it must be at least 1")
        require(0 < self.seconds < math.inf, f"--seconds is {self.seconds}; it must be above 0, and finite")
        require(self.to.suffix == ".html", f"--to is {self.to}; name a file that ends in .html")
        require(self.to.parent.is_dir(), f"--to is {self.to}, but there is no folder {self.to.parent}; make it first")


def audit_command(arguments: list[str]) -> int:
    """Run the command. `arguments`: a course file and options. Returns the exit code."""
    with loading():  # the algorithm of the course, and the attacks
        options: AuditOptions = parse_options(AuditOptions, arguments, "p2pfl audit", _HELP)
        from p2pfl.course.audit.pictures import audit_page, headline  # noqa: PLC0415 - --help needs none of it
        from p2pfl.course.audit.protection import audited_protection  # noqa: PLC0415 - the same
    make_reproducible()
    notes = (*code_notes(options.config), *unnamed_data_notes(options.config, arguments))
    check_end(options.config)
    setup = prepare(options.config)
    audit, watched = _audit_of(options, setup)
    protection, results = audited_protection(watched), []
    with Display(as_json=options.json, total=1 + len(audit.attacks)) as display:
        for note in notes:
            display.line(f"note: {note}")
        display.step(0, "simulation")
        audit.simulate()
        display.line(audit.about)
        for done, name in enumerate(audit.attacks, 1):
            display.step(done, name)
            results.append(found := audit.run(name))
            display.line(f"{name} {found.outcome}: {found.sentence}")
            display.row(
                "finding", **{key: value for key, value in found._asdict().items() if key not in ("pairs", "rows")}
            )
        display.step(1 + len(results), "done")
        dataset, source = None, Path(options.config.data.source).name
        if setup.kind.trains:
            dataset = setup.shards[options.seat].dataset if options.seat in setup.shards else setup.dataset
            source = setup.dataset.name
        title = f"Audit of {options.config.course.name} on {source}"
        page = audit_page(title, audit.about, results, dataset, protection)
        with writing("--to", options.to), whole_file(options.to, durable=False) as file:
            file.write_text(page, encoding="utf-8")
        display.line(f"{headline(results, protection)}. {protection.caveat}")
        display.line(f"pictures, with true examples: {options.to}")
    return Exit.DONE


def _audit_of(options: AuditOptions, setup: Setup) -> tuple[Audit | RowAudit, Eavesdropper | RowAudit]:
    """The audit that suits a course, and its part that watches the seat."""
    if options.config.shape.is_built_in and setup.kind.has_row_audit:
        require(not options.property, f"--property has no effect on {options.config.course.name}; leave it out")
        kind: type[RowAudit]
        if setup.parts:
            from p2pfl.course.audit.parties import PartyAudit  # noqa: PLC0415 - loads torch

            kind = PartyAudit
        else:
            from p2pfl.course.audit.rows import TableAudit  # noqa: PLC0415 - --help needs none of it

            kind = TableAudit
        rows = kind(setup, options.seat, options.rounds or math.inf, options.seconds)
        return rows, rows
    from p2pfl.course.audit.eavesdropping import Eavesdropper  # noqa: PLC0415 - loads torch
    from p2pfl.course.audit.findings import Audit  # noqa: PLC0415 - loads torch

    audit = Audit(Eavesdropper(setup, options.seat), options.rounds or _ROUNDS, options.seconds, options.property)
    return audit, audit.node
