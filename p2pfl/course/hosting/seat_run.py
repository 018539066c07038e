"""The run of one seat on a host, from its enrolment to its report. A method on tables needs nothing else."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any

from p2pfl.course.building.notes import attack_notes, compression_notes, data_notes, privacy_notes
from p2pfl.course.config import course_hash
from p2pfl.course.hosting.joining.policy_check import PolicyCheck
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.hosting.own_files import share_note
from p2pfl.course.hosting.running import RunResult, report_result, run_roles
from p2pfl.course.hosting.site_data import SiteData, terms_of
from p2pfl.course.model_inputs import WHOLE, ModelInputs
from p2pfl.course.permission import code_notes
from p2pfl.course.policy.rules import SiteFacts
from p2pfl.course.runs.method_results import result_entries
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import OwnExport
from p2pfl.rounds.algorithm import HoldsResult
from p2pfl.sums.minimums import SiteMinimums

if TYPE_CHECKING:
    from p2pfl.compute.job import Compute
    from p2pfl.course.hosting.enrolment import Enrolled

__all__ = ["SeatRun"]


@dataclass(eq=False)
class SeatRun:
    """A host calls `prepare` and `run` while its node is up, then `judge`, and `report` when its compute is closed."""

    process: NodeProcess
    options: NodeOptions
    enrolled: Enrolled
    policy: PolicyCheck
    compute: Compute
    roles: tuple[object, ...] = field(default=(), init=False)

    def __post_init__(self) -> None:
        self.node, self.display = self.process.node, self.process.display
        self.setup, self.kept, self.seat = self.enrolled.setup, self.enrolled.kept, self.enrolled.kept.mark.seat

    @property
    def floors(self) -> SiteMinimums:
        """The least that this site demands of a sum."""
        adds = self.setup.data_of(self.seat) is not None
        mark = self.kept.mark
        hub = "" if mark.grant is None else mark.grant.registrar
        floors = self.policy.floors(terms_of(self.setup.config), mark.run, hub) if adds else self.options.floors
        return replace(floors, terms=course_hash(self.setup.config))  # not the mark's, which the hub has chosen

    def keeping_absences(self) -> AbstractContextManager[None]:
        """The block around `prepare` and `run`, in which a masked training has its rule on absences."""
        return nullcontext()

    async def prepare(self) -> None:
        """Print the notes about the course, and create the roles."""
        own = self.enrolled.export or OwnExport()
        self.kept.folder.inputs({WHOLE: ModelInputs(DataSchema(), own=own, spellings=self.setup.record.spellings)})
        self.show_seat()
        self.show_notes(code_notes(self.setup.config), data_notes(self.setup))
        self.roles = self.setup.roles(self.seat, self.compute, journal=self.kept.journal, floors=self.floors)

    async def run(self, site: SiteData) -> RunResult:
        """Run the roles to their end."""
        return await run_roles(self.node, self.kept, self.display, (self.enrolled.courier, *self.roles))

    async def judge(self) -> None:
        """Measure the final model, if there is one. No other node waits for this."""

    async def report(self, ran: RunResult) -> None:
        """Write and print the report."""
        for role in self.roles:
            if isinstance(role, HoldsResult):
                await self._report_result(ran, role.result)

    def failures(self) -> Iterator[str]:
        """The reasons why a run has failed although it came to its end."""
        yield from ()

    def show_seat(self) -> None:
        """Print the seat and the topology."""
        topology = self.setup.topology
        whole = "an open course" if self.setup.config.topology.open else f"{topology.n} ({self.setup.graph_name})"
        shape = self.setup.config.shape
        if shape.settings.is_elected and not shape.is_open:  # equal peers go by their names
            self.display.line(f"this host is one of {topology.n} peers")
            self.display.detail(f"seat {self.seat} of {whole}")
        elif (name := self.node.members.name_of_seat(self.seat)) != f"seat {self.seat}":  # a script's course
            self.display.detail(f"{name} has seat {self.seat} of {whole}")
        else:
            self.display.line(f"seat {self.seat} of {whole}")
        self.display.detail(repr(topology))

    def show_notes(self, of_code: Sequence[str], of_data: Sequence[str]) -> None:
        """Print these notes, and between them those about what this site exposes."""
        config, exposed = self.setup.config, list[str]()
        if self.setup.data_of(self.seat) is not None:
            self.policy.tell_of_strangers(terms_of(config), SiteFacts(seat=self.seat))
            has_accepted = self.options.unmasked and not terms_of(config).sums
            is_covered = (has_accepted or self.policy.has_own_noise) and config.privacy.plain
            of_updates = [] if is_covered else privacy_notes(config)
            exposed = [*of_updates, *self.policy.row_notes(terms_of(config))]
        self.display.lines(self.setup.noise_warnings, "WARNING: ")
        self.display.lines((*of_code, *exposed, *attack_notes(config), *compression_notes(config), *of_data), "note: ")

    def row_entries(self) -> dict[str, Any]:
        """The numbers of rows for the report: those of this host's file, and its share if the file is divided."""
        dealt = {"rows_dealt": len(self.setup.data_of(self.seat) or ())} if share_note(self.setup, self.seat) else {}
        return {**self.setup.record.entries(), **dealt}

    async def _report_result(self, ran: RunResult, result: bytes) -> None:
        from p2pfl.course.verdict.of_tables import table_verdict  # noqa: PLC0415 - only methods on tables need it

        found = result_entries(self.setup.config.course.name, result)
        compare, seat = self.options.compare_alone, self.seat
        found |= await asyncio.to_thread(table_verdict, self.setup, found, compare, seat)
        if (spent := self.setup.report()) is not None:
            found["privacy"] = asdict(spent)
            self.display.line(str(spent))
        report_result(self.kept, self.display, ran, found | self.row_entries())
