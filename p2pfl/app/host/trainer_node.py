"""`python -m p2pfl.node`: runs one node of a course on this host.

The hub has the course file and gives seats. Other nodes get its address, or that of any other node, and ask
there for the course. Data and model code always come from this host itself.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, ExitStack
from dataclasses import asdict, replace
from functools import partial
from itertools import filterfalse
from typing import Any

from torch import Tensor

from p2pfl.app.course.build import Setup
from p2pfl.app.course.building.notes import (
    attack_notes,
    compression_notes,
    data_notes,
    data_record,
    hash_figures,
    privacy_notes,
    scaling_figures,
)
from p2pfl.app.course.catalogue import entry_of
from p2pfl.app.course.compute_options import device_figures, device_lines, make_compute
from p2pfl.app.course.config import Config, course_hash
from p2pfl.app.course.own_code import BY_STEP_LENGTH, CORRECTING, OWN_MODEL
from p2pfl.app.course.permission import code_notes
from p2pfl.app.host.dry_run import review_course
from p2pfl.app.host.enrolment import Enrolled, Enrolment
from p2pfl.app.host.former_defaults import with_stored_defaults
from p2pfl.app.host.joining.policy_check import PolicyCheck
from p2pfl.app.host.new_data import NewData
from p2pfl.app.host.options import LocalData, NodeOptions
from p2pfl.app.host.play import Played, play, print_saved_report, report, report_result
from p2pfl.app.host.run_opening import OwnCode
from p2pfl.app.host.service.newcomer_port import join_lines
from p2pfl.app.host.service.process import NodeProcess
from p2pfl.app.host.site_data import SiteData, holders_of, terms_of
from p2pfl.app.inference.trained_model import inputs_of
from p2pfl.app.runs.kept_models import ModelKeeper
from p2pfl.app.runs.method_results import result_figures
from p2pfl.app.runs.run_folder import RunFolder
from p2pfl.app.runs.tracker_processes import tracked
from p2pfl.app.site.exposure import exposure_notes
from p2pfl.app.site.rules import SiteFacts
from p2pfl.app.status.of_setup import facts_of
from p2pfl.app.terminal.exit_codes import at_last
from p2pfl.app.verdict.judge import Judge
from p2pfl.app.verdict.pooling import MetricsPool
from p2pfl.compute.array_functions import ArrayFunctions, ArrayResult
from p2pfl.compute.attempts import Attempts
from p2pfl.compute.checkpointed import Checkpointed
from p2pfl.compute.former_tiers import FormerTiers
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import Compute
from p2pfl.compute.meter import FlopMeter
from p2pfl.compute.own_code import OwnCompute
from p2pfl.compute.secret_seeds import SecretSeeds
from p2pfl.errors import CourseError, NoUpdates
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.bare_model import BareModel
from p2pfl.learn.training.per_seat import TrainSpecs
from p2pfl.learn.training.progress import Checkpoints
from p2pfl.node.events import RoundEnded, RoundStarted
from p2pfl.node.node import Node
from p2pfl.privacy.minimums import SiteMinimums
from p2pfl.rounds.algorithm import HoldsModel, HoldsResult
from p2pfl.rounds.durable import CheckpointFound
from p2pfl.rounds.offload import HUGE, offload
from p2pfl.rounds.secure_settings import stranger_notes
from p2pfl.rounds.server.client import Trainer

__all__ = ["TrainerNode"]

log = logging.getLogger("p2pfl.app")


class TrainerNode:
    """One run of a node on this host."""

    def __init__(
        self,
        options: NodeOptions,
        config: Config[Any] | None,
        data: LocalData,
        code: OwnCode | None = None,
        vetting: PolicyCheck | None = None,
        process: NodeProcess | None = None,
    ) -> None:
        """`code`: the site's own code, if that trains; `vetting`, `process`: those of a client that has them already.

        Raises UserError for keys, trust policies and certificates that cannot work.
        """
        self._compute: Compute = make_compute(options.compute, auto="threads") if code is None else Inline()
        self._code = code
        self._reported: dict[int, dict[str, float]] = {}
        self._started, self._started_ns = time.perf_counter(), time.time_ns()
        self._meter = FlopMeter(0.0 if code is None else None)
        self._attempts = Attempts()
        self._options = options
        self._config = config
        self._data = data
        source = data.source or (config.data.source if config and options.peers else "")
        self._process = process or NodeProcess(options, data=source)
        self._display = self._process.display
        self._vetting = vetting or PolicyCheck(self.node, options, self._display, self._process.board.sent)

    @property
    def node(self) -> Node:
        """The node that runs the course."""
        return self._process.node

    async def preview(self) -> None:
        """Print the terms of the course, without joining it. Raises PolicyError if this site would refuse it."""
        try:
            async with self._process.up():
                review = await review_course(self._enrolment(self._config))
        finally:
            await self._compute.close()
        self._vetting.show(*review)

    def _enrolment(self, config: Config[Any] | None) -> Enrolment:
        return Enrolment(self.node, self._options, config, self._data, self._display, self._vetting, self._code)

    async def run(self, up: AbstractAsyncContextManager[object] | None = None) -> RunFolder:
        """Run the course to its end. Returns the run folder. `up`: ends the node, if it has been started already."""
        node = self.node
        with ExitStack() as held:
            try:
                async with up or self._process.up():
                    config = with_stored_defaults(
                        self._options, node.id, self._config, self._display, self._options.code
                    )
                    course = None if config is None else course_hash(config)
                    if (told := print_saved_report(self._options, node.id, self._display, course)) is not None:
                        return told
                    self._show_command()
                    enrolled = await (enrolment := self._enrolment(config)).enrol()
                    held.callback(enrolled.close)
                    held.enter_context(tracked(enrolled.kept.folder.path, self._options.track, self._display.line))
                    enrolled = await enrolment.completed(enrolled)
                    enrolled.kept.folder.inputs(inputs_of(enrolled.setup, enrolled.export))
                    if enrolled.setup.model.layout.numel >= HUGE:
                        await asyncio.to_thread(enrolled.setup.model.move_to_disk, enrolled.kept.folder.path)
                    roles = await offload(enrolled.setup.model.layout.numel, self._roles, enrolled)  # reads their state
                    self._keep_models(enrolled, roles)
                    self._begin_status(enrolled, roles)
                    await self._enter(enrolled)
                    pool = MetricsPool(
                        node, enrolled.setup, enrolled.kept.journal, self._options.rows, self._floors(enrolled)
                    )
                    played = await self._play(enrolled, roles, enrolment.site)
                    judge = self._judge(enrolled, played, roles)
                    pooled = await pool.pooled(judge) if judge else None
                verdict = await judge.verdict(pooled) if judge else {}  # no other node waits for this
            except NoUpdates:
                if self._options.trial is None:
                    raise
                return enrolled.kept.folder  # the search counts it as a failed trial
            finally:
                await self._compute.close()
            if judge is not None:
                more = _importance(enrolled.setup.config, roles[0])
                await offload(len(judge.params), self._report, enrolled, played, judge.params, verdict, **more)
            for role in (role for role in roles if judge is None and isinstance(role, HoldsResult)):
                await self._report_result(enrolled, played, role.result)
        for failure in self._failures(roles):
            if enrolled.kept.mark.search:  # the next trial has other settings
                log.warning("%s", failure)
                continue
            at_last(enrolled.kept.folder.end)
            raise CourseError(failure)
        return enrolled.kept.folder

    async def _play(self, enrolled: Enrolled, roles: tuple[object, ...], site: SiteData) -> Played:
        setup, kept = enrolled.setup, enrolled.kept
        playing, stopped = (enrolled.courier, *roles), partial(self._report_newest, enrolled, roles)
        async with NewData(setup, kept.mark.seat, site, self._vetting, self._started_ns).watched():
            classes = len(setup.dataset.classes)
            return await play(self.node, kept, self._display, playing, classes, self._reported, stopped)

    async def _report_newest(self, enrolled: Enrolled, roles: tuple[object, ...], played: Played) -> None:
        """Write the model and the report of an endless course that is stopped."""
        setup, newest = enrolled.setup, None
        for role in roles:
            if isinstance(role, Trainer):
                newest = await role.newest(personal=not setup.has_external_model)  # the site's own code has stopped
            elif isinstance(role, HoldsModel) and played.rounds:
                newest = played.rounds, role.params
        if newest is None:
            self._display.line("this node has got no new model since its start, so it writes no report")
            return
        rounds, params = newest
        seat, sign = enrolled.kept.mark.seat, _divergence(setup, played)
        verdict = await Judge(setup, self._compute, params, played.metrics, "never", seat, divergence=sign).verdict()
        await offload(len(params), self._report, enrolled, played, params, verdict, stopped_after=rounds)

    def _failures(self, roles: tuple[object, ...]) -> Iterator[str]:
        """The reasons why a run has failed although it came to its end."""
        for reason in self._attempts.hopeless.values():
            yield f"training failed on this node in every round; the last error: {reason}"
        if self._attempts.broken and not self._attempts.hopeless:
            yield f"the workers could not train at the end: {self._attempts.broken}"
        for skipped in (getattr(role, "skipped_most", None) for role in roles):  # see Gossiping
            if skipped is not None and not skipped.confirmed:
                yield f"{skipped}; compare the logs of the other nodes before you use this model"

    def _roles(self, enrolled: Enrolled) -> tuple[object, ...]:
        setup, kept = enrolled.setup, enrolled.kept
        seat = kept.mark.seat
        self._process.probed.course = course_hash(setup.config)
        self._process.probed.model_bytes = 4 * setup.model.layout.numel  # float32
        whole = "an open course" if setup.config.topology.open else f"{setup.topology.n} ({setup.topology.family})"
        self._display.line(f"seat {seat} of {whole}")
        self._display.detail(repr(setup.topology))
        if setup.has_external_model:
            self._compute = self._own_compute(enrolled)
        if seat in setup.shards:
            self._display.detail(f"training is computed by {self._compute!r}")
        exposed: list[str] = []
        if setup.data_of(seat) is not None:
            strangers = stranger_notes(setup.config.course, self._options.policies) if seat else []
            rows = exposure_notes(terms_of(setup.config))
            exposed = [*privacy_notes(setup.config), *strangers, *filterfalse(self._vetting.has_warned, rows)]
        config = setup.config
        code, data = (
            ([], _bare_notes(setup, self._code))
            if setup.has_external_model
            else (code_notes(config), data_notes(setup.at(seat)))
        )
        said = (*code, *exposed, *attack_notes(config), *compression_notes(config), *data)
        for warning in setup.noise_warnings:
            self._display.line(f"WARNING: {warning}")
        for note in said:
            self._display.line(f"note: {note}")
        if self._code is not None or (config.train.function and seat in setup.shards):
            self.node.announce_pauses()  # the user's code may hold the GIL
        compute = (
            FormerTiers(self._compute) if kept.mark.former_tiers and not setup.has_external_model else self._compute
        )
        compute = self._attempts.on(seat, self._meter.on(compute))
        if not setup.has_external_model and (seconds := self._checkpoint_seconds(config, seat)):
            plan = Checkpoints(str(kept.folder.path), seconds)
            compute = Checkpointed(compute, plan, lambda round: self.node.emit(CheckpointFound(round + 1)))
        if secret := self._secret(enrolled):
            compute = SecretSeeds(compute, secret)
        return setup.roles(seat, compute, journal=kept.journal, floors=self._floors(enrolled))

    def _floors(self, enrolled: Enrolled) -> SiteMinimums:
        setup, mark = enrolled.setup, enrolled.kept.mark
        adds = setup.data_of(mark.seat) is not None
        return self._vetting.floors(terms_of(setup.config), mark.run) if adds else self._options.floors

    def _secret(self, enrolled: Enrolled) -> bytes:
        mark, code = enrolled.kept.mark, self._code
        named = code is None or (bool(code.path) and code.path == enrolled.setup.trains[mark.seat].function)
        return self._vetting.secret(mark, named_by_course=named)

    def _own_compute(self, enrolled: Enrolled) -> Compute:
        """The site's own code as a compute. Its results must keep the policy, and its metrics are recorded."""
        setup, seat, code = enrolled.setup, enrolled.kept.mark.seat, self._code
        terms, name = terms_of(setup.config), setup.config.course.name
        facts = SiteFacts(seat=seat, trains=seat in setup.shards, own_course=self._config is not None, own_code=True)

        def trained(round: int, result: ArrayResult) -> None:
            self._vetting.check(terms, replace(facts, rows=result.num_examples or None))
            if self._process.board.tracker.facts.view == "client":  # its role ends no rounds
                self.node.emit(RoundStarted(round + 1, 1))
                self.node.emit(RoundEnded(round + 1, 1, result.metrics))
            else:
                self._reported[round + 1] = result.metrics

        fit, score, hooks = (None, None, False) if code is None else (code.fit, code.score, code.hooks)
        return OwnCompute(
            functions=ArrayFunctions(fit, score, setup.layout, corrects=hooks),
            seat=seat,
            spec=setup.trains[seat],
            shard=setup.shards.get(seat),
            corrects=name in CORRECTING or getattr(setup.config.course, "personal", "") in CORRECTING,
            by_step_length=name in BY_STEP_LENGTH,
            secret=self._secret(enrolled),
            trained=trained,
            evaluated=lambda rows: self._vetting.check(terms, replace(facts, measured_rows=rows or None)),
        )

    async def _enter(self, enrolled: Enrolled) -> None:
        """Tell the site's own code of its seat. Raises ConfigError if its model has changed since the run began."""
        if self._code is not None:
            course, model = enrolled.courier.course, enrolled.setup.model
            assert isinstance(model, BareModel), "own code has the module"
            await asyncio.to_thread(self._code.check, replace(course, layout=model.layout.schema, frozen=model.frozen))
            self._code.entered(replace(course, state=model.state), enrolled.kept, holders_of(enrolled.setup.config))

    def _checkpoint_seconds(self, agreed: Config[Any], seat: int) -> float:
        """The time between checkpoints: from the option, else from this host's course file, else from the course."""
        if self._options.checkpoint_seconds is not None:
            return self._options.checkpoint_seconds
        config = self._config or agreed
        return TrainSpecs.of(config.train, config.nodes, config.metrics.groups)[seat].checkpoint_seconds

    def _begin_status(self, enrolled: Enrolled, roles: tuple[object, ...]) -> None:
        self._process.board.begin(facts_of(enrolled.setup, enrolled.kept.mark.seat, roles), enrolled.kept.folder)
        if terms_of(config := enrolled.setup.config).is_hubless and not self._options.invite:
            commands = join_lines(self.node, self._options, script=config.model.name == OWN_MODEL)
            self._process.board.command = next(iter(commands), "")

    def _show_command(self) -> None:
        """Show on the page how others join. A hub may wait for them before its course is complete."""
        board, node, options = self._process.board, self.node, self._options
        if options.invite:  # the invitation itself contains the network key
            board.command = "p2pfl join INVITATION"
        elif node.addresses and not options.peers:
            board.command = f"python -m p2pfl.node --peers {node.addresses[0]}{options.for_others(node.id)}"

    def _keep_models(self, enrolled: Enrolled, roles: tuple[object, ...]) -> None:
        """Keep the models of single rounds, if --keep-every asks for them."""
        layout, every = ArrayLayout(enrolled.setup.model.layout.schema), self._options.keep_every
        role = next((role for role in roles if isinstance(role, HoldsModel)), None)
        if every and role is not None:
            self.node.observe(ModelKeeper(enrolled.kept.folder, layout, every, partial(getattr, role, "params")))

    def _judge(self, enrolled: Enrolled, played: Played, roles: tuple[object, ...]) -> Judge | None:
        """The judge of the model that this node ends with; None if it has none."""
        models = [role.params for role in roles if isinstance(role, HoldsModel)]
        compare, seat = self._options.compare_alone, enrolled.kept.mark.seat
        setup, sign = enrolled.setup.at(seat), _divergence(enrolled.setup, played)
        return (
            Judge(setup, self._compute, models[-1], played.metrics, compare, seat, divergence=sign) if models else None
        )

    async def _report_result(self, enrolled: Enrolled, played: Played, result: bytes) -> None:
        from p2pfl.app.verdict.of_tables import table_verdict  # noqa: PLC0415 - only methods on tables need it

        found = result_figures(enrolled.setup.config.course.name, result)
        compare, seat = self._options.compare_alone, enrolled.kept.mark.seat
        found |= await asyncio.to_thread(table_verdict, enrolled.setup, found, compare, seat)
        if (spent := enrolled.setup.report()) is not None:
            found["privacy"] = asdict(spent)
            self._display.line(str(spent))
        report_result(enrolled.kept, self._display, played, found | data_record(enrolled.setup).figures())

    def _report(
        self, enrolled: Enrolled, played: Played, params: Tensor, verdict: dict[str, Any], **more: object
    ) -> None:
        setup = enrolled.setup
        more |= scaling_figures(setup) | device_figures(self._compute, time.perf_counter() - self._started)
        more |= hash_figures(setup) | data_record(setup).figures()
        for line in device_lines(more):
            self._display.line(line)
        if (spent := setup.report()) is not None:
            more["privacy"] = asdict(spent)
            self._display.line(str(spent))
            if enrolled.kept.mark.seat in setup.shards and spent.run_rounds < (rounds := setup.config.course.rounds):
                self._display.line(f"this site trained in {spent.run_rounds} of {rounds} rounds")
        if setup.has_external_model and self._code is not None and params.equal(setup.model.initial):
            self._display.line("WARNING: the final model is the first one, because no round has changed it")
        layout, more["verdict"] = setup.own_layout(len(params)), verdict
        report(enrolled.kept, self._display, played, layout, params.numpy(), train_flops=self._meter.flops, **more)
        enrolled.kept.folder.adapter(setup.model.module)


def _divergence(setup: Setup, played: Played) -> str:
    return played.losses.divergence(attacked=bool(setup.config.attack.name), plain=setup.config.privacy.plain)


def _bare_notes(setup: Setup, code: OwnCode | None) -> list[str]:
    """A note if a script gets no rounds, or if a server would test the model, but has nothing to test it with."""
    if code is not None and not setup.shards:
        return ["this seat only aggregates, so your code does not train here"]
    idle = not setup.shards and code is None and getattr(setup.config.course, "evaluate", "") == "server"
    return ["this node has no data, so the model is tested nowhere; set course.evaluate to 'clients'"] if idle else []


def _importance(config: Config[Any], role: object) -> dict[str, object]:
    """The entry of the report with the importance of columns, at the party that grows vertical trees."""
    if entry_of(config.course.name).kind not in ("vertical", "own"):
        return {}
    from p2pfl.rounds.vertical.tree_active import TreeActiveParty  # noqa: PLC0415 - other courses need not load it

    return {"importance": role.importance} if isinstance(role, TreeActiveParty) else {}
