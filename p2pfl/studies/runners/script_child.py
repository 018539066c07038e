"""The child process of a script's job: it runs the site's own file, and gives each `Group` the place of the job."""

import asyncio
import math
import os
import re
import runpy
import sys
import traceback
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import msgspec

from p2pfl.errors import ConfigError, PolicyError, PrivacySpent, TooFewMembers, require
from p2pfl.peer_protocol.member.options import GroupOptions, JobService
from p2pfl.privacy.host_ledgers import HostLedgers
from p2pfl.script.places.job import hand_in_host
from p2pfl.script.places.placing import stand_in, unplaced
from p2pfl.script.places.start_up import prefer_uvloop
from p2pfl.script.places.variables import USUAL_FOLDER
from p2pfl.studies.consent.job_sums import JobSums
from p2pfl.studies.jobs.store import load, save
from p2pfl.studies.runners.training_links import CHILD, ChildTransport
from p2pfl.studies.scripts.job_policy import JobPolicy
from p2pfl.studies.scripts.published_runs import has_ended_its_loops, publish_runs
from p2pfl.studies.scripts.run_warnings import WarningLog
from p2pfl.studies.trainings.plan import (
    EDITED,
    FINISHED,
    LOG,
    OUTCOME,
    PLAN,
    PUBLISHED,
    RELEASED,
    WARNINGS,
    ScriptPlan,
    TrainingOutcome,
)
from p2pfl.studies.trainings.script_project import ProjectReader
from p2pfl.sums.sum_record import SumRecord

__all__ = ["host_of", "main"]

_POLL_SECONDS = 0.1
_MAX_ERROR = 500  # characters; the log has the rest
_TOO_FEW = "too few sites were left for a sum, so its script could not come to its end"


class _ServiceHost:
    """The `JobHost` of the job in a folder."""

    def __init__(self, folder: Path) -> None:
        self.plan = msgspec.json.decode((folder / PLAN).read_bytes(), type=ScriptPlan)
        self.ledgers = HostLedgers(Path(self.plan.ledgers), self.plan.ledger_name)
        self._folder = folder
        self._addresses = tuple(_address_of(seat, name) for seat, name in enumerate(self.plan.names))
        self._ended_groups = 0  # in this process; a restarted script goes through the finished ones again

    def placed(self, options: GroupOptions) -> GroupOptions:
        plan = self.plan
        require(options.node is None, "a job cannot use a node of your own; let the Group make its node")
        require(options.policy is None, "the script passes policy=, but a job has that of its site; leave it out")
        # All runs share the folder with the job's key, so a script's own folders become a part of their names.
        own_folder = stand_in(options.folder)
        transport_type = partial(ChildTransport, self._folder, plan.keys, addresses=self._addresses)
        run = options.run if own_folder == USUAL_FOLDER else f"{own_folder}-{options.run}".rstrip("-")
        policy = msgspec.convert(plan.policy, JobPolicy)
        warnings = WarningLog(self._folder / WARNINGS, run)
        related_runs = JobSums(self._folder, plan.keys, plan.keys[plan.seat])
        return replace(
            unplaced(options),
            name=plan.names[plan.seat],
            folder=self._folder / CHILD,
            run=run,
            peers=self._addresses,
            listen=(self._addresses[plan.seat],),
            securing={"allow": plan.keys},
            policy=policy,
            patience=math.inf,  # the services stop all scripts if a site stays away, and resume them when it is back
            job=JobService(transport_type, self._await_others, self._record_of_sums, warnings, related_runs),
        )

    def _record_of_sums(self) -> SumRecord:
        """That of the ledger's data, since each job has a new folder."""
        return self.ledgers.sums(run=self._folder.name, node=self.plan.keys[self.plan.seat])

    async def _await_others(self) -> None:
        self._ended_groups += 1
        if self._ended_groups > (load(self._folder / FINISHED, int) or 0):
            await asyncio.to_thread(save, self._folder / FINISHED, self._ended_groups)
        # `ScriptJobs._release_groups` writes that file.
        while (load(self._folder / RELEASED, int) or 0) < self._ended_groups:  # noqa: ASYNC110 - in another process
            await asyncio.sleep(_POLL_SECONDS)


@cache
def host_of(folder: Path) -> _ServiceHost:
    """See `job_host`. All groups of a script get the same one, which counts them."""
    return _ServiceHost(folder)


def _address_of(seat: int, name: str) -> str:
    """The address by which a group's log names a site. Its transport never resolves it."""
    label = re.sub("[^a-z0-9]+", "-", name.lower())[:40].strip("-")
    return f"{label or 'site'}.job:{seat + 1}"


def _run_script(plan: ScriptPlan) -> BaseException | None:
    """Run the file or the module as Python would. Returns the error that has ended it, if any."""
    os.chdir(plan.home)
    sys.argv[:] = [plan.file, *plan.arguments]
    sys.path.insert(0, plan.home if plan.module else str(Path(plan.file).parent))
    try:
        if plan.module:
            runpy.run_module(plan.module, run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(plan.file, run_name="__main__")
    except SystemExit as end:
        return end if end.code else None
    except Exception as error:  # noqa: BLE001 - the script is the user's
        traceback.print_exc()
        return error
    return None


def _failure(error: BaseException, log: Path) -> TrainingOutcome:
    """An error may quote the data, so the others get only fixed words, and the names of the policy's rules."""
    details = f"the script has ended with {type(error).__name__}: {str(error)[:_MAX_ERROR]}; see {log}"
    if isinstance(error, PrivacySpent):
        return TrainingOutcome(details, ("example_epsilon_max",), cause="its privacy budget is spent")
    if isinstance(error, PolicyError):
        rules = error.rules or ("policy",)
        return TrainingOutcome(details, rules, cause=f"its script breaks its site's rules ({', '.join(rules)})")
    if isinstance(error, TooFewMembers):
        return TrainingOutcome(details, cause=_TOO_FEW)
    if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":  # torch's, which is not imported
        return TrainingOutcome(details, cause="its script has run out of memory")
    return TrainingOutcome(details, cause="its script has failed")


def _edit_since_approval(plan: ScriptPlan) -> str:
    """A sentence if the code is not the one that the site has agreed to run; otherwise empty."""
    try:
        digest = ProjectReader(plan.project).digest()
    except ConfigError as error:
        return str(error)
    return "" if digest == plan.digest else f"{plan.file} or a file of its project has been edited since the approval"


def _outcome(folder: Path) -> TrainingOutcome:
    plan = host_of(folder).plan
    if edit := _edit_since_approval(plan):  # before each start, since the approval was for that code
        return TrainingOutcome(edit, ("digest",), cause=EDITED)
    if (error := _run_script(plan)) is not None:
        return _failure(error, folder / LOG)
    if not (folder / FINISHED).exists():  # the other sites would wait for it
        return TrainingOutcome(f"{plan.file} has not used p2pfl.Group", cause="its script has not used p2pfl.Group")
    if not has_ended_its_loops(folder / CHILD):  # an older model must not pass for the result
        return TrainingOutcome(_TOO_FEW, cause=_TOO_FEW)
    return TrainingOutcome() if plan.seat else publish_runs(folder / CHILD, folder / PUBLISHED, plan)


def main(folder: Path) -> int:
    """Run or resume the script of a job. Returns the exit code."""
    hand_in_host(f"{__spec__.name}:{host_of.__name__}", folder)  # `__name__` is "__main__"
    outcome = _outcome(folder)
    save(folder / OUTCOME, outcome)
    return int(bool(outcome.error))


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]  # a file, which its user follows
    if sys.argv[1] == "uvloop":
        prefer_uvloop()
    sys.exit(main(Path(sys.argv[-1])))
