"""The run of one seat on a host in a course with a model: its compute, its verdict, and the final model."""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from torch import Tensor

from p2pfl.compute.amending import Checkpointed, SecretSeeds
from p2pfl.compute.around import Watched
from p2pfl.compute.array_functions import ArrayFunctions, ArrayJob, ArrayResult
from p2pfl.compute.attempts import Attempts
from p2pfl.compute.job import Compute, Job
from p2pfl.compute.meter import FlopMeter
from p2pfl.compute.own_code import OwnCompute
from p2pfl.course.build import Setup
from p2pfl.course.building.notes import data_notes
from p2pfl.course.building.report_entries import hash_entries, scaling_entries
from p2pfl.course.building.setup import roles_of
from p2pfl.course.compute_options import device_lines, device_usage
from p2pfl.course.config import Config
from p2pfl.course.hosting.absences import exchanging_consents
from p2pfl.course.hosting.grown_model import follow_growth
from p2pfl.course.hosting.joining.driver import OwnCode
from p2pfl.course.hosting.joining.listed_seats import users_host_list
from p2pfl.course.hosting.new_data import NewData
from p2pfl.course.hosting.running import RunResult, report, report_result, run_roles
from p2pfl.course.hosting.seat_run import SeatRun
from p2pfl.course.hosting.share_stop import ShareStop
from p2pfl.course.hosting.site_data import SiteData, holders_of, terms_of
from p2pfl.course.own_code import why_not_script
from p2pfl.course.permission import code_notes
from p2pfl.course.policy.rules import SiteFacts
from p2pfl.course.run_files import COMMON_MODEL
from p2pfl.course.runs.divergence import LossHistory
from p2pfl.course.runs.kept_models import ModelKeeper
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.trained_models.data_description import inputs_of
from p2pfl.course.verdict.judge import Judge, Pooled
from p2pfl.course.verdict.last_round import common_test_rows
from p2pfl.course.verdict.pooling import MetricsPool
from p2pfl.course.verdict.soundness import Soundness
from p2pfl.data.specs import OwnExport
from p2pfl.errors import require
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.bare_model import BareModel
from p2pfl.learn.training.progress import Checkpoints
from p2pfl.node.events import Event, Observer, RoundEnded, RoundStarted
from p2pfl.rounds.algorithm import HoldsModel, HoldsResult, Resumes
from p2pfl.rounds.durable import CheckpointFound
from p2pfl.rounds.election.peer_events import MeasuredLocally
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.script_hooks import script_of
from p2pfl.rounds.script_learner import ScriptLearner
from p2pfl.rounds.server.client import Trainer
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.system.offload import HUGE, offload

if TYPE_CHECKING:
    from p2pfl.rounds.election.course_consensus import CourseConsensus
    from p2pfl.rounds.election.local_meter import LocalMeter

__all__ = ["ModelRun", "keep_inputs"]


@dataclass(eq=False)
class ModelRun(SeatRun):
    """`code`: the site's own, if that trains; `own_config`: this host's course file; `started_ns`: the node's start."""

    code: OwnCode | None
    own_config: Config[Any] | None
    started_ns: int

    def __post_init__(self) -> None:
        super().__post_init__()
        self._meter, self._attempts = FlopMeter(0.0 if self.code is None else None), Attempts()
        self._reported: dict[int, dict[str, float]] = {}
        self._local: LocalMeter | None = None
        self._judge: Judge | None = None
        self._pooled: Pooled | None = None
        self._verdict: dict[str, Any] = {}
        self._soundness = Soundness(self.setup, self.seat)
        self._losses = LossHistory()
        self._share_stop = ShareStop()
        if self.setup.has_external_model:
            self.compute = self._own_compute()

    @property
    def floors(self) -> SiteMinimums:
        floors = super().floors
        return replace(floors, check_share=self._share_stop.check) if floors.forbids_dominance else floors

    def keeping_absences(self) -> AbstractContextManager[None]:
        site = SiteFacts(trains=self.seat in self.setup.shards, own_course=self.own_config is not None)
        terms = terms_of(self.setup.config)
        return exchanging_consents(self.node, self.options, self.kept, terms, site, self._leader_seat)

    def _leader_seat(self) -> int | None:
        if not self.setup.config.shape.settings.is_elected:
            return 0
        consensus = self._consensus() if self.roles else None
        return None if consensus is None or consensus.leadership is None else consensus.leadership.seat

    async def prepare(self) -> None:
        model, folder = self.setup.model, self.kept.folder
        keep_inputs(folder, self.setup, self.seat, self.enrolled.export)
        await follow_growth(self.kept.journal, self.setup, self.seat)
        if model.layout.numel >= HUGE:
            await asyncio.to_thread(model.move_to_disk, folder.path)
        self.roles = await offload(model.layout.numel, self._roles)  # reads their state
        self._keep_models()

    async def run(self, site: SiteData) -> RunResult:
        async with nullcontext() if self._local is None else self._local.measuring():
            return await self._run(site)

    async def _run(self, site: SiteData) -> RunResult:
        setup, kept = self.setup, self.kept
        await self._enter()
        hosts = next((role.known_hosts for role in self.roles if hasattr(role, "known_hosts")), None)
        pool = MetricsPool(self.node, setup, kept.journal, self.options.rows, self.floors, self._consensus(), hosts)
        roles, classes = (self.enrolled.courier, *self.roles), len(setup.dataset.classes)
        new_data = NewData(setup, self.seat, site, self.policy, self.started_ns, kept=kept)
        async with new_data.watched(), self._share_stop.guarding():
            with self._soundness.explaining():
                ran = await run_roles(
                    self.node, kept, self.display, roles, classes, self._reported, self._report_newest
                )
        if models := [role.params for role in self.roles if isinstance(role, HoldsModel)]:
            self._losses = ran.losses
            compare = self.options.compare_alone
            judged = models[-1], ran.metrics, compare, self.seat
            self._judge = Judge(setup.at(self.seat), self.compute, *judged, rounds=ran.rounds)
            if setup.parts and self.seat == 0:
                active = next(role for role in self.roles if isinstance(role, Resumes))
                self._judge = replace(self._judge, tested=common_test_rows(setup.dataset, active.state()))
            self._pooled = await pool.pooled(self._judge)
        return ran

    async def judge(self) -> None:
        if self._judge is not None:
            self._judge = await self._examined(self._judge, self._losses)
            self._verdict = await self._judge.verdict(None if self._judge.divergence else self._pooled)

    async def report(self, ran: RunResult) -> None:
        has_result = any(isinstance(role, HoldsResult) for role in self.roles)
        if self._judge is None and self.setup.algorithm.has_own_roles and not has_result:
            report_result(self.kept, self.display, ran, {COMMON_MODEL: False})
        elif self._judge is None:
            await super().report(ran)
        else:
            params, more = self._judge.params, _importance(self.setup.config, self.roles[0])
            await offload(len(params), self._report_model, ran, params, self._verdict, **more)

    def failures(self) -> Iterator[str]:
        for reason in self._attempts.hopeless.values():
            yield f"training failed on this node in every round; the last error: {reason}"
        if self._attempts.broken and not self._attempts.hopeless:
            yield f"the workers could not train at the end: {self._attempts.broken}"
        if self._judge is not None and self._judge.divergence:
            yield self._judge.divergence
        for skipped in (getattr(role, "skipped_most", None) for role in self.roles):  # see Gossiping
            if skipped is not None and not skipped.confirmed:
                yield f"{skipped}; compare the logs of the other nodes before you use this model"

    async def _examined(self, judge: Judge, losses: LossHistory) -> Judge:
        """The same judge or, if training has diverged, one of the last sound model."""
        found = await self._soundness.examine({None: judge.params}, losses, self.compute)
        if found is None:
            return judge
        return replace(judge, params=found.models[None], metrics={}, compare="never", divergence=found.sentence)

    def _roles(self) -> tuple[object, ...]:
        setup, kept, seat, config = self.setup, self.kept, self.seat, self.setup.config
        self.show_seat()
        if seat in setup.shards:
            self.display.detail(f"training is computed by {self.compute!r}")
        if setup.has_external_model:
            self.show_notes((), _bare_notes(setup, self.code))
        else:
            self.show_notes(code_notes(config), data_notes(setup.at(seat)))
        if self.code is not None or (config.train.function and seat in setup.shards):
            self.node.announce_pauses()  # the user's code may hold the GIL
        compute = self.compute
        compute = self._soundness.on(seat, self._attempts.on(seat, self._meter.on(compute)))
        if not setup.has_external_model and (seconds := self._checkpoint_seconds(config, seat)):
            plan = Checkpoints(str(kept.folder.path), seconds)
            compute = Checkpointed(compute, plan, lambda round: self.node.emit(CheckpointFound(round + 1)))
        if secret := self._secret():
            compute = SecretSeeds(compute, secret)
        if config.shape.settings.is_elected:
            return self._measuring_roles(compute)
        script = script_of(self.node)
        # A script cannot begin such a course, but a stored one ends as it has begun.
        if not script.traits.owns_training or why_not_script(config):
            return setup.roles(seat, compute, journal=kept.journal, floors=self.floors)
        context = setup.context(seat, compute, journal=kept.journal, floors=self.floors)
        return roles_of(setup.algorithm, replace(context, learner=ScriptLearner.of(context.learner, script)))

    def _measuring_roles(self, compute: Compute) -> tuple[object, ...]:
        """The roles of a peer that measures the common model on its own data."""
        from p2pfl.rounds.election.local_meter import LocalMeter  # noqa: PLC0415 - few courses need it
        from p2pfl.rounds.election.training_peer import TrainingPeer  # noqa: PLC0415 - the same

        async def note(done: Sequence[tuple[Job[Any], Any]]) -> None:
            for job, result in done:
                meter.note_job(job, result)

        roles = self.setup.roles(self.seat, Watched(compute, note), journal=self.kept.journal, floors=self.floors)
        peer = next(role for role in roles if isinstance(role, TrainingPeer))
        if peer.hosts is not None:
            peer.hosts.use_list(users_host_list(self.node, self.options), self.options.gone)
        meter = self._local = LocalMeter(self.node, peer, self._local_learner(), self.setup.config.course)
        return *roles, meter

    def _local_learner(self) -> Learner | None:
        config = self.setup.config
        if config.shape.has_personal_models or self.setup.variants is not None:
            return None
        learner = self.setup.learner(self.seat, self.compute)
        if config.privacy.per_example:  # only DP-SGD reads these rows
            return replace(learner, shard=None, validation=None, own_test=None)
        return learner

    def _consensus(self) -> CourseConsensus | None:
        """The role that elects the leader, in a course that has one."""
        if not self.setup.config.shape.settings.is_elected:
            return None
        from p2pfl.rounds.election.course_consensus import CourseConsensus  # noqa: PLC0415 - few courses need it

        return next(role for role in self.roles if isinstance(role, CourseConsensus))

    def _secret(self) -> bytes:
        mark, code = self.kept.mark, self.code
        named = code is None or (bool(code.path) and code.path == self.setup.trains[mark.seat].function)
        return self.policy.secret(mark, named_by_course=named)

    def _own_compute(self) -> Compute:
        """The site's own code as a compute. Its results must keep the policy, and its metrics are recorded."""
        setup, seat, code = self.setup, self.seat, self.code
        terms = terms_of(setup.config)
        facts = SiteFacts(seat=seat, trains=seat in setup.shards, own_course=self.own_config is not None, own_code=True)

        def is_client() -> bool:  # no role of a client reports rounds, so its trainings stand for them
            return self.process.board.tracker.facts.view == "client" and not terms.settings.is_elected

        def begun(job: ArrayJob) -> None:
            if is_client():
                self.node.emit(RoundStarted(job.round + 1, 1))
            if is_script:  # no training of a script spoils its start, so the round before need not stay in memory
                self._soundness.watch.offer(job.round, job.params, None)

        def trained(round: int, result: ArrayResult) -> None:
            self.policy.check(terms, replace(facts, rows=result.num_examples or None))
            if not (result.num_examples or is_script):  # a script is told so in its own call
                self.floors.admit_weight(0)
            if is_client():
                self.node.emit(RoundEnded(round + 1, 1, result.metrics))
            else:
                self._reported[round + 1] = result.metrics
            if self._local is not None and score is None and result.loss is not None:  # else its curve stays empty
                self.node.emit(MeasuredLocally(round + 1, {"train_loss": result.loss}))

        fit, score, hooks = (None, None, False) if code is None else (code.fit, code.score, code.hooks)
        is_script = script_of(self.node).traits.owns_training
        functions = ArrayFunctions(fit, score, setup.layout, corrects=hooks, is_script=is_script)
        functions.observed = self._soundness.watch.observe
        functions.begun = begun
        return OwnCompute(
            functions=functions,
            seat=seat,
            spec=setup.trains[seat],
            shard=setup.shards.get(seat),
            corrects=terms.corrects_gradients,
            secret=self._secret(),
            trained=trained,
            evaluated=lambda rows: self.policy.check(terms, replace(facts, measured_rows=rows or None)),
        )

    async def _enter(self) -> None:
        """Tell the site's own code of its seat. Raises ConfigError if its model has changed since the run began."""
        if self.code is not None:
            course, model = self.enrolled.courier.course, self.setup.model
            assert isinstance(model, BareModel), "own code has the module"
            with_model = replace(course, layout=model.layout.schema, frozen=model.frozen, meanings=model.meanings)
            await asyncio.to_thread(self.code.check, with_model)
            if self.setup.config.shape.entry.finds_layers:
                await asyncio.to_thread(_check_layers, self.code, model)
            self.code.entered(replace(course, state=model.state), self.kept, holders_of(self.setup.config))

    def _checkpoint_seconds(self, agreed: Config[Any], seat: int) -> float:
        """The time between checkpoints: from the option, else from this host's course file, else from the course."""
        if self.options.checkpoint_seconds is not None:
            return self.options.checkpoint_seconds
        return (self.own_config or agreed).shape.trains[seat].checkpoint_seconds

    def _keep_models(self) -> None:
        """Keep the models of single rounds: those of --keep-every and, if no training shows it, the last sound one."""
        layout, every = ArrayLayout(self.setup.model.layout.schema), self.options.keep_every
        role = next((role for role in self.roles if isinstance(role, HoldsModel)), None)
        if every and role is not None:
            self.node.observe(ModelKeeper(self.kept.folder, layout, every, partial(getattr, role, "params")))
        if role is not None and self.seat not in self.setup.shards:
            self.node.observe(_RoundWatch(self._soundness, role))

    async def _report_newest(self, ran: RunResult) -> None:
        """Write the model and the report of an endless course that is stopped."""
        setup, newest = self.setup, None
        for role in self.roles:
            if isinstance(role, Trainer):
                newest = await role.newest(personal=not setup.has_external_model)  # the site's own code has stopped
            elif isinstance(role, HoldsModel) and ran.rounds:
                newest = ran.rounds, role.params
        if newest is None:
            self.display.line("this node has got no new model since its start, so it writes no report")
            return
        rounds, params = newest
        judge = await self._examined(Judge(setup, self.compute, params, ran.metrics, "never", self.seat), ran.losses)
        await offload(len(params), self._report_model, ran, judge.params, await judge.verdict(), stopped_after=rounds)

    def _report_model(self, ran: RunResult, params: Tensor, verdict: dict[str, Any], **more: object) -> None:
        setup = self.setup
        more |= scaling_entries(setup) | device_usage(self.compute, (time.time_ns() - self.started_ns) / 1e9)
        more |= hash_entries(setup) | self.row_entries()
        if verdict.get("divergence"):
            more["divergence"] = verdict["divergence"]
        self.display.lines(device_lines(more))
        if (spent := setup.report()) is not None:
            more["privacy"] = asdict(spent)
            self.display.line(str(spent))
            if self.seat in setup.shards and spent.run_rounds < (rounds := setup.config.course.rounds):
                self.display.line(f"this site trained in {spent.run_rounds} of {rounds} rounds")
        is_own = setup.has_external_model and self.code is not None
        if is_own and "divergence" not in more and params.equal(setup.model.initial):
            self.display.line("WARNING: the final model is the first one, because no round has changed it")
        layout, more["verdict"] = setup.own_layout(len(params)), verdict
        report(self.kept, self.display, ran, layout, params.numpy(), train_flops=self._meter.flops, **more)
        self.kept.folder.adapter(setup.model.module)
        if self.code is not None:
            self.code.concluded(params.numpy())


@dataclass(frozen=True, slots=True, eq=False)
class _RoundWatch(Observer):
    """Shows the model after each round to the `soundness` of a seat that does not train."""

    soundness: Soundness
    role: HoldsModel

    def push(self, event: Event) -> None:
        if isinstance(event, RoundEnded):
            self.soundness.note_round(event, self.role.params)


def keep_inputs(folder: RunFolder, setup: Setup, seat: int, own: OwnExport | None = None) -> None:
    """Write data.json. A vertical party keeps its first one, because its model is bound to those means and rows."""
    if setup.parts:
        from p2pfl.course.building.party_tables import begun_with  # noqa: PLC0415 - loads the readers of all data

        if begun_with(folder.path, seat)[0] is not None:
            return
    folder.inputs(inputs_of(setup, own))


def _check_layers(code: OwnCode, model: BareModel) -> None:
    """These layers stay at the site, so another node must not choose them. Raises ConfigError."""
    own = () if code.first is None else code.first().normalising
    require(
        own == model.normalising,
        "the course's model has other normalisation layers than this site's; build both the same way",
    )


def _bare_notes(setup: Setup, code: OwnCode | None) -> list[str]:
    """A note if a script gets no rounds or no weight, or if a server has nothing to test the model with."""
    if code is not None and not setup.shards:
        return ["this seat only aggregates, so your code does not train here; see course.server_trains"]
    if code is not None and setup.config.shape.flow == "peers" and not setup.config.shape.settings.gossips_by_rows:
        return ["peers count equally in gossip, whatever their num_examples"]
    idle = not setup.shards and code is None and setup.config.shape.settings.evaluate == "server"
    return ["this node has no data, so the model is tested nowhere; set course.evaluate to 'clients'"] if idle else []


def _importance(config: Config[Any], role: object) -> dict[str, object]:
    """The entry of the report with the importance of columns, at the party that grows vertical trees."""
    if config.shape.flow != "columns":
        return {}
    from p2pfl.tables.vertical.tree_active import TreeActiveParty  # noqa: PLC0415 - other courses need not load it

    return {"importance": role.importance} if isinstance(role, TreeActiveParty) else {}
