"""The child process of a training: an ordinary node, which its service starts with the folder of the job."""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, chdir, closing
from dataclasses import asdict
from functools import partial
from pathlib import Path

import msgspec

from p2pfl.course.config import from_mapping
from p2pfl.course.hosting.node_process.process import NodeProcess, run_program
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.permission import host_part
from p2pfl.course.references import refuse_algorithm
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.errors import P2pflError, PolicyError
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.node.events import Event, Observer
from p2pfl.privacy.policy import Policy
from p2pfl.rounds.finish.events import ModelAgreed
from p2pfl.studies.jobs.store import save
from p2pfl.studies.runners.training_links import CHILD, ChildTransport, seat_address
from p2pfl.studies.trainings.plan import AGREED, KEY, OUTCOME, PLAN, RUN, TrainingOutcome, TrainingPlan
from p2pfl.studies.trainings.published import publish
from p2pfl.terminal.exit_codes import exit_of, leaving

__all__ = ["main"]


class _Child(Observer):
    """A HostProgram and Observer. Seat 0 is the hub; the others refuse any course but the signed one."""

    def __init__(self, folder: Path, plan: TrainingPlan, options: NodeOptions) -> None:
        refuse_algorithm("the job's course", plan.course, options.code)
        config = host_part(from_mapping(plan.course), None, plan.source, options.code)
        make_reproducible()
        with chdir(folder / CHILD):  # for its own access files; the paths of `code` start at the service's folder
            self._process = NodeProcess(options, bar=False, transport_type=partial(ChildTransport, folder, plan.keys))
        data = LocalData(plan.source, of_job=plan.export)
        self._trainer = TrainerNode(options, config, data, process=self._process)
        self._folder, self._seat, self.node = folder, plan.seat, self._process.node
        self._sites = len(plan.keys)
        self.node.observe(self)

    def push(self, event: Event) -> None:
        if isinstance(event, ModelAgreed) and event.members == self._sites:
            save(self._folder / AGREED, b"")

    async def run(self) -> RunFolder:
        run = await self._trainer.run(self._up())
        # before the run is marked as ended, so that a finished training never starts again
        save(self._folder / OUTCOME, TrainingOutcome() if self._seat else publish(run.path))
        return run

    @asynccontextmanager
    async def _up(self) -> AsyncIterator[None]:
        transport = self.node.transport
        assert isinstance(transport, ChildTransport)
        async with self._process.up():
            with closing(await transport.answer(self.node)):
                for seat in range(1, self._seat):
                    self.node.dialler.want_address(seat_address(seat))
                yield


def main(folder: Path) -> int:
    """Run or resume the training of a job. Returns the exit code."""
    plan = msgspec.json.decode((folder / PLAN).read_bytes(), type=TrainingPlan)
    options = NodeOptions(
        identity=folder / KEY,
        allow=plan.keys,
        known_peers=folder / CHILD / "known_peers.json",
        peers=(seat_address(0),) if plan.seat else (),
        dial_only=True,
        hole_punching=False,
        name=plan.name,
        seat=plan.seat,
        runs=folder,
        run=RUN,
        privacy_ledgers=Path(plan.ledgers),
        privacy_data=plan.ledger_name,
        **asdict(msgspec.convert(plan.policy, Policy)),
    )
    try:
        return run_program(options, partial(_Child, folder, plan))
    except P2pflError as error:
        save(folder / OUTCOME, TrainingOutcome(str(error), error.rules if isinstance(error, PolicyError) else ()))
        return exit_of(error)


if __name__ == "__main__":
    with leaving():
        sys.exit(main(Path(sys.argv[-1])))
