"""Makes the verdict of a run from its final models, for a simulation or for one host."""

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Literal, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.compute.job import Compute
from p2pfl.course.build import Setup
from p2pfl.course.building.course_tests import is_same
from p2pfl.course.config import seat_tables
from p2pfl.course.verdict.alone import in_one_place, steps_of, trained_alone
from p2pfl.course.verdict.choices import choice_predictions, is_of_choices, only_ranking
from p2pfl.course.verdict.findings import FEW_ROWS, FORCE, MAX_SITES, Comparison, SiteGain, Verdict, split_of
from p2pfl.course.verdict.last_round import UNBALANCED, of_last_round
from p2pfl.data.dataset import Shard
from p2pfl.data.specs import is_import_path
from p2pfl.data.splitting.equal_rows import repeated_share
from p2pfl.data.stores.linked import LinkedStore
from p2pfl.errors import ComputeError, P2pflError
from p2pfl.host.monitoring.words import counted
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.evaluation.outputs import predictions_of
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.evaluation.totals import Quality, quality_of
from p2pfl.learn.model import Model
from p2pfl.learn.training.flops import longest_flops
from p2pfl.learn.training.pulse import Pulse, TrainingBeat
from p2pfl.rounds.learner import Learner

__all__ = ["Judge", "Pooled"]

# The limits of what `auto` does. Each stands for at most a few seconds on one core.
_MAX_STEPS = 20_000
_MAX_TRIAL_STEPS = 4_000  # where one data set is partitioned, so that there are no real sites
_MAX_FLOPS = 1e11
_MAX_NUMBERS = 2_000_000  # in the model
_MAX_OUTPUTS = 20_000_000  # for all held-out rows
_MAX_OWN_MODELS = 1000

_SAMPLE = 2000  # training rows that are measured to find out why a model is bad
_LEAST_SAMPLE = 50  # if fewer are affordable, none are measured


class Pooled(NamedTuple):
    """The outcome of pooling among hosts: the quality over so many sites, or else the reason why there is none."""

    quality: Quality | None = None
    sites: int = 0
    reason: str = ""
    min_rows: int = 0  # of this host
    seats: tuple[int, ...] = ()  # those of the sites, in a course that any of them may have left


@dataclass(frozen=True)
class Judge:
    """Judges the final models of the seats that are on this host. Nothing leaves the host."""

    setup: Setup
    compute: Compute
    params: Tensor  # the final model
    metrics: Mapping[str, float]  # of the last round that had some
    compare: Literal["auto", "always", "never"] = "auto"
    seat: int | None = None  # of this host; None: a simulation
    own: Mapping[int, Tensor] = field(default_factory=dict)  # the models of seats that end with another than `params`
    divergence: str = ""  # a sentence, if training has diverged; `params` is then the last sound model
    rounds: int = 0  # that were run; 0: all of the course
    tested: Shard | None = None  # of a vertical course: the test rows that all parties have
    are_models_apart: bool = False  # see `Outcome`

    @cached_property
    def predictions(self) -> Predictions | str:
        """The predictions for the held-out rows on this host, or the reason why there are none."""
        try:
            if reason := self._obstacle():
                return reason
            return Predictions.joined([self._predicted(params, rows) for params, rows in self._measured])
        except ComputeError as error:
            return str(error)
        except Exception as error:  # noqa: BLE001 - the user's own model may raise anything, and its run has succeeded
            return f"the model failed on the held-out rows: {type(error).__name__}: {error}"

    @property
    def distinct_rows(self) -> int:
        """The number of different held-out rows on this host, or of their persons if the data name them."""
        return sum(replace(rows, indices=torch.unique(rows.indices)).units for _, rows in self._measured)

    @property
    def person_keys(self) -> npt.NDArray[np.int64]:
        """A key for each row of `predictions`. Copies of a row share it, and so do the rows of a person."""
        parts = [(rows.dataset.persons, rows.indices) for _, rows in self._measured]
        return torch.cat([rows if persons is None else persons[rows] for persons, rows in parts]).numpy()

    async def verdict(self, pooled: Pooled | None = None) -> dict[str, Any]:
        """The entry `verdict` of report.json. `pooled`: what a host has learned from the others."""
        verdict = await asyncio.to_thread(self._assessed, pooled or Pooled())
        verdict = replace(verdict, divergence=self.divergence)
        if verdict.quality is not None:
            verdict = replace(verdict, comparison=await self._compared(verdict.quality))
            verdict = replace(verdict, cause=await asyncio.to_thread(self._cause, verdict))
        return verdict.entries(self.setup.dataset.classes, self.seat)

    def _predicted(self, params: Tensor, rows: Shard) -> Predictions:
        predict = choice_predictions if is_of_choices(self.setup) else predictions_of
        return predict(params, self._model_for(rows), rows)

    def _model_for(self, rows: Shard) -> Model:
        """Simulated sites with their own ratings each have a model with rows for their own users."""
        variants = () if self.setup.variants is None else self.setup.variants.different
        return next((each.model for each in variants if each.dataset is rows.dataset), self.setup.model)

    # -- the rows ------------------------------------------------------------------------------------------------------

    @property
    def _has_own_files(self) -> bool:
        return self.setup.config.partition.scheme == "own"

    @property
    def _is_by_row(self) -> bool:
        """Whether the model predicts one class or some numbers for each row."""
        dataset = self.setup.dataset
        return not (dataset.task and dataset.y.dim() > 1) and not is_import_path(self.setup.config.data.task)

    @property
    def _is_personal(self) -> bool:
        """Whether the result of the course is a model for each site."""
        shape = self.setup.config.shape
        if shape.has_personal_models or (shape.ends_with_own_models and shape.clients_evaluate):
            return True
        if self.are_models_apart and self.setup.has_server:
            return True
        return self.setup.variants is not None and self.seat is None

    @cached_property
    def _sites(self) -> list[Learner]:
        """The honest seats on this host that train, with their data as they are in the last round."""
        setup = self.setup
        seats = setup.shards if self.seat is None else [self.seat] * (self.seat in setup.shards)
        learners = (setup.learner(seat, self.compute) for seat in seats if seat not in setup.config.attack.seats)
        return [each.at(setup.config.course.rounds - 1) for each in learners if each.shard]

    def _tests(self, site: Learner) -> Shard | None:
        assert site.shard is not None, "a site trains"
        return site.own_test or (site.shard.dataset.test if self._has_own_files else None) or None

    @cached_property
    def _has_one_file(self) -> bool:
        """Whether the simulated sites, which would have files of their own, all have the same test rows."""
        first, *others = map(self._tests, self._sites) if self._has_own_files and self._sites else (None,)
        return bool(first and others and all(rows and is_same(rows, first) for rows in others))

    def _held_out(self, site: Learner) -> Shard | None:
        """The rows that only this site holds out, if there are any."""
        return (None if self._has_one_file else self._tests(site)) or site.validation or None

    def _model_of(self, site: Learner) -> Tensor:
        """The model to measure on a site's own rows. Without personal models, it is the one that the run delivers."""
        if self._has_own_files and not self._is_personal:
            return self.params
        return self.own.get(site.seat, self.params)

    @cached_property
    def _measured(self) -> list[tuple[Tensor, Shard]]:
        """The held-out rows on this host, each part with the model that is used for it."""
        apart = self._is_personal or (self._has_own_files and not self._has_one_file)
        sites = self._sites if apart else []
        found = [(self._model_of(site), rows) for site in sites if (rows := self._held_out(site))]
        newer = self.setup.newer.get(self.seat or 0)
        common = self.setup.dataset.test if newer is None else newer.test
        return found if found or self._is_personal or not common else [(self.params, common)]

    @cached_property
    def _tested_in_rounds(self) -> tuple[Shard, ...]:
        """The rows behind the metrics of the last round."""
        setup = self.setup
        if self.tested is not None:
            return (self.tested,)
        newer = setup.newer.get(self.seat or 0)
        return setup.course_tests or ((newer.test if newer else None) or setup.dataset.test,)

    @property
    def _trained(self) -> list[Shard]:
        """The rows on this host that are trained on."""
        if self._has_own_files or self._is_personal:
            return [site.shard for site in self._sites if site.shard is not None]
        return [self.setup.dataset.train]

    @cached_property
    def _forward_flops(self) -> float:
        return self._flops(backward=False)

    def _flops(self, *, backward: bool) -> float:
        """The operations for the longest example; infinite for a large model."""
        model = self.setup.model
        if model.layout.numel > _MAX_NUMBERS:
            return math.inf
        has_other_models = self.setup.variants is not None and self.seat is None
        if self.setup.config.train.function or not len(self.setup.dataset.train_indices) or has_other_models:
            return (6.0 if backward else 2.0) * model.layout.numel  # as in linear layers
        datasets = [self.setup.dataset, *(rows.dataset for rows in self._trained)]
        return longest_flops(model, [*dict.fromkeys(datasets)], backward=backward)

    def _obstacle(self) -> str:
        """Why the final model is not measured here; empty if it is."""
        setup = self.setup
        if setup.has_external_model:
            return "only the sites' own code has the data, so p2pfl has no held-out rows to measure the model on"
        if setup.parts:
            return "the party with the labels measures the model, if course.min_rows test rows are common"
        if seat_tables(setup.config).varied and self.seat is None:
            return "the seats have different data or models; see the metrics of each table of [nodes]"
        if setup.dataset.task == "contrastive":
            return "it gives features and no predictions, and the metric probe measures those"
        if setup.dataset.vocabulary:
            return "this node has not measured the language model on held-out text"
        if not self._is_by_row:
            return "this node has not measured the model on held-out examples"
        if self._is_personal and self.seat is None and len(setup.shards) > _MAX_OWN_MODELS:
            return f"more than {_MAX_OWN_MODELS:,} clients have models of their own"
        rows = sum(len(shard) for _, shard in self._measured)
        if not rows and self._is_personal and self._sites:
            return "each client has its own model, but no held-out rows of its own; set partition.consistent = true"
        if not rows:
            return "the clients have models of their own" if self._is_personal else "this node has no held-out rows"
        costly = rows * self._forward_flops > _MAX_FLOPS or rows * len(setup.dataset.classes) > _MAX_OUTPUTS
        return "measuring would take long; p2pfl evaluate does it" if costly and self.compare != "always" else ""

    # -- the quality -------------------------------------------------------------------------------------------------

    def _assessed(self, pooled: Pooled) -> Verdict:
        """The verdict without the comparison."""
        config, found = self.setup.config, self.predictions
        quality: Quality | None
        if pooled.quality is not None:
            quality, scope = pooled.quality, f"pooled over {pooled.sites} sites"
            covers_all = not config.topology.open and len(pooled.seats) == config.shape.seats
            if pooled.seats and not covers_all:
                scope += f" in seats {', '.join(map(str, pooled.seats))}"
        elif isinstance(found, Predictions):
            most = int(np.unique(self.person_keys, return_counts=True)[1].max())  # rows of one person
            quality = quality_of(found, config.metrics.own, (pooled.min_rows - 1) * most + 1)
            scope = self._scope(len(self._measured))
        else:
            last = {} if self._is_personal else self.metrics
            quality = of_last_round(last, self._tested_in_rounds, choices=is_of_choices(self.setup))
            scope = found if quality is None else self._scope_of_round()
        if quality is not None and is_of_choices(self.setup):
            quality = only_ranking(quality)
        share = None if isinstance(found, str) else repeated_share([rows for _, rows in self._measured], self._trained)
        split = "" if quality is None else self._split()
        return Verdict(
            quality=quality,
            scope=scope,
            pooled_sites=0 if pooled.quality is None else pooled.sites,
            split=split,
            repeated_share=share,
            notes=self._notes(quality, pooled),
        )

    def _notes(self, quality: Quality | None, pooled: Pooled) -> tuple[str, ...]:
        config, notes = self.setup.config, []
        if isinstance(self.predictions, Predictions) and len(self.setup.course_tests) > 1 and "loss" in self.metrics:
            notes.append("the verdict pools the rows, but the metrics of the rounds are means over the sites")
        if pooled.reason and self._has_own_files and not self.setup.parts and not seat_tables(config).varied:
            notes.append(f"the metrics are not pooled over the sites: {pooled.reason}")
        tested = len(self.setup.dataset.test_indices) if "loss" in self.metrics and self._has_own_files else 0
        has_all_rows = bool(self.setup.course_tests) or config.shape.is_judged_by_clients
        is_of_server = config.shape.entry.kind == "server" and not has_all_rows
        if quality is not None and 0 < tested < quality.rows and is_of_server:
            whose = "leader" if config.shape.settings.is_elected else "server"
            rows = f"{tested:,} held-out rows"
            notes.append(f"the verdict covers all sites, but the {whose}'s rounds and result only its own {rows}")
        if quality is not None and config.shape.settings.keep == "best":
            notes.append("course.keep chose the round by its metrics, so these may be slightly too good")
        if quality is not None and self.setup.parts and config.shape.settings.patience:
            notes.append("course.patience chose the trees by these rows, so the metrics may be slightly too good")
        if quality is not None and self._is_undecided(quality):
            notes.append('accuracy says little about rare labels; add "auc" to metrics.own')
        return tuple(notes)

    def _split(self) -> str:
        """Words for the way in which the measured rows were held out."""
        if is_of_choices(self.setup):
            return "each user's last item among drawn ones"
        drawn = self.setup.config.data.negatives
        return self._split_of_rows() + f", with {counted(drawn, 'drawn pair')} for each link" * bool(drawn)

    def _split_of_rows(self) -> str:
        rows = self._measured[0][1] if self._measured else self.setup.dataset.test
        if not len(rows):
            return split_of(self.setup.config.data) or "as each site has split its rows"
        return rows.dataset.split if rows.indices[0] in rows.dataset.test_indices else rows.row_units.words

    def _is_undecided(self, quality: Quality) -> bool:
        """Whether several labels are so unbalanced that even a useful model may have the accuracy of guessing."""
        by_accuracy = self.setup.dataset.task == "multilabel" and quality.by == "accuracy"
        return by_accuracy and UNBALANCED < quality.guessing["accuracy"] < 1 and abs(quality.lead) <= quality.chance

    @property
    def _is_mean(self) -> bool:
        """Whether `params` is the mean of the different models of peers."""
        is_gossip = self.setup.config.shape.entry.kind == "gossip" or not self.setup.has_server
        return bool(self.own) and is_gossip and not self._is_personal

    def _scope(self, parts: int) -> str:
        """Words for the rows of so many sites, and for the model that is measured on them."""
        if parts > 1 and self._is_mean:
            return f"pooled over {parts} sites, with the mean of all nodes' models"
        if parts > 1:
            return f"pooled over {parts} sites{', each with its own model' * self._is_personal}"
        if self.seat is not None and (self._has_own_files or self._is_personal):
            return "of this site only"
        dataset = self.setup.dataset
        is_graph = dataset.edges is not None or isinstance(dataset.store, LinkedStore)
        is_whole = is_graph and not self._has_own_files and not self._is_personal  # the clients have only parts of it
        words = ["in the whole graph"] * is_whole + ["with the mean of all nodes' models"] * self._is_mean
        return ", ".join(words)

    def _scope_of_round(self) -> str:
        """Words for the rows on which the last round was evaluated."""
        sites = len(self._tested_in_rounds)
        if self.tested is not None:
            return "that all parties have, in the last round"
        if self._is_mean:
            return "in the last round, as the mean over the nodes' own models"
        if sites > 1:
            return f"in the last round, as the mean over {sites} sites"
        if self.setup.course_tests:
            return "of all sites in the last round"
        is_one_site = self.seat is None and self._has_own_files
        return f"{'of one site only' if is_one_site else self._scope(1)} in the last round".lstrip()

    # -- the comparison ------------------------------------------------------------------------------------------------

    async def _compared(self, quality: Quality) -> Comparison:
        setup, config = self.setup, self.setup.config
        trains = self.seat is None or self.seat in setup.shards
        is_comparable = not (config.shape.entry.sends == "nothing" or setup.parts or setup.has_external_model)
        if self.compare == "never" or not trains or not is_comparable:
            return Comparison()
        if setup.dataset.vocabulary:
            return Comparison(skipped="that is not done for language models")
        if not self._is_by_row:
            return Comparison(skipped="that is done only for one label in each row")
        if not isinstance(self.predictions, Predictions):
            return Comparison(skipped=f"that would take long; {FORCE}" if self.compare == "auto" else self.predictions)
        if self.compare == "auto" and len(setup.shards) > MAX_SITES and self.seat is None:
            return Comparison(skipped=f"there are more than {MAX_SITES} sites; {FORCE}")
        if not self._affords():
            return Comparison(skipped=f"that may take long; {FORCE}")
        stores = {id(site.shard.dataset.store) for site in self._sites if site.shard is not None}
        can_pool = len(self._sites) > 1 and len(stores) == 1 and setup.variants is None
        pooled = [in_one_place(self._sites)] if can_pool else []
        try:
            models = await trained_alone([*self._sites, *pooled], self.rounds or config.course.rounds)
        except P2pflError as error:
            return Comparison(skipped=str(error))
        return await asyncio.to_thread(self._comparison, models, quality)

    def _affords(self) -> bool:
        """Whether the models for the comparison are cheap to train, or the user wants them in any case."""
        if self.compare == "always":
            return True
        config, twice = self.setup.config, 2 if len(self._sites) > 1 else 1
        steps = [(twice * steps_of(site, self.rounds or config.course.rounds), site.train) for site in self._sites]
        most = _MAX_STEPS if self._has_own_files or config.partition.scheme == "natural" else _MAX_TRIAL_STEPS
        if sum(count for count, _ in steps) > most or any(spec.function for _, spec in steps):
            return False
        evaluated = [rows for site in self._sites if (rows := self._compared_on(site))] * 2
        evaluated += [rows for _, rows in self._measured if len(self._sites) > 1]
        left = _MAX_FLOPS - self._forward_flops * sum(map(len, evaluated))
        trained = sum(count * spec.batch_size for count, spec in steps)
        # The forward pass comes first, because the count of a backward pass takes much memory in a large model.
        return trained * self._forward_flops <= left and trained * self._flops(backward=True) <= left

    def _compared_on(self, site: Learner) -> Shard | None:
        """The rows on which a site's two models are compared: its own, or else the common ones."""
        return self._held_out(site) or (None if self._is_personal or len(self._measured) > 1 else self._measured[0][1])

    def _comparison(self, models: list[Tensor], quality: Quality) -> Comparison:
        """`models`: that of each site alone, and then perhaps the one from all rows."""
        gains, last = [], self.setup.config.course.rounds - 1
        for number, (site, alone) in enumerate(zip(self._sites, models, strict=False), 1):
            Pulse().report(TrainingBeat(last, "evaluation", number, len(models)))
            if rows := self._compared_on(site):
                ours, theirs = (self._predicted(p, rows) for p in (self._model_of(site), alone))
                gains.append(SiteGain.of(site.seat, ours, theirs, quality, own_rows=self._held_out(site) is not None))
        if len(models) == len(self._sites):
            return Comparison(tuple(gains))
        Pulse().report(TrainingBeat(last, "evaluation", len(models), len(models)))
        pooled = Predictions.joined([self._predicted(models[-1], rows) for _, rows in self._measured])
        return Comparison(tuple(gains), pooled.value(quality.by))

    # -- the cause of a bad result -----------------------------------------------------------------------------------

    def _cause(self, verdict: Verdict) -> str:
        """The likely reason why the model is not clearly better than guessing; empty if it is better."""
        quality, config = verdict.quality, self.setup.config
        if quality is None or quality.lead > quality.chance or self._is_undecided(quality):
            return ""
        if self.divergence:
            return self.divergence
        on_training, diverged = self._on_training_rows()
        diverged |= any(math.isnan(site.alone) for site in verdict.comparison.sites)
        pooled = verdict.comparison.pooled_model
        reference = quality if pooled is None else replace(quality, metrics={quality.by: pooled})
        units = len(np.unique(found.clusters)) if isinstance(found := self.predictions, Predictions) else 0
        few = quality.rows < FEW_ROWS or (0 < units < FEW_ROWS and bool(split_of(config.data)))
        by_rows = quality.chance * math.sqrt(units / len(self.person_keys) if units else 1)  # if rows were independent
        causes = (
            (quality.has_one_label, "all held-out rows have the same label"),
            (config.attack.name, "the course has attackers; try a rule of course.robust"),
            (not config.privacy.plain, "the noise may be too strong; raise privacy.epsilon, or add sites"),
            (not quality.metrics or diverged, "training has diverged; lower train.lr"),
            (quality.lead > 0 and few, "too few rows, persons or periods are held out to tell; bring more of them"),
            (
                reference.lead > 2 * quality.chance or any(site.lead < 0 for site in verdict.comparison.sites),
                "the rows can be learned, but not yet together; raise course.rounds, or train less in each round",
            ),
            (
                on_training is not None and on_training.lead > max(on_training.chance, 2 * by_rows),
                "it has only memorised its training rows; the features may say little about the label",
            ),
        )
        more = "course.rounds" if self.setup.parts else "course.rounds or train.lr"  # vertical courses have no [train]
        usual = f"it has learned little; raise {more}, and check that the features can tell the label"
        return next((cause for applies, cause in causes if applies), usual)

    def _on_training_rows(self) -> tuple[Quality | None, bool]:
        """The quality on some training rows, and whether their loss is far above that before the training."""
        if isinstance(self.predictions, str) or not self._trained:
            return None, False
        params, rows = self._measured[-1][0], self._trained[-1]
        model = self._model_for(rows)
        flops = 0.0 if self.compare == "always" else 3 * self._forward_flops  # for a row, in the three passes below
        sample = _SAMPLE if flops * _SAMPLE <= _MAX_FLOPS else int(_MAX_FLOPS / flops)
        if sample < min(len(rows), _LEAST_SAMPLE):
            return None, False
        rows = replace(rows, indices=rows.indices[:: 1 + len(rows) // max(1, sample)])
        before, after = (evaluate(each, model, rows).loss for each in (model.initial, params))
        found = replace(self._predicted(params, rows), units=None)  # the question is how well it knows these
        return quality_of(found), not after <= before + abs(before) / 2
