"""The quality of a model that the verdict does not measure itself, from the metrics of the last round."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import torch

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.learn.evaluation.intervals import SampleDesign, area_trials, largest_effect, trials_of
from p2pfl.learn.evaluation.totals import Quality
from p2pfl.rounds.algorithm import RoleState, as_tensor

__all__ = ["UNBALANCED", "common_test_rows", "of_last_round"]

UNBALANCED = 0.75
"""The accuracy of guessing above which a useful model may ignore a class."""
_USUAL_MAE = 0.75  # as a share of the RMSE, between normal errors and those of Laplace


def common_test_rows(table: Dataset, state: RoleState) -> Shard:
    """The test rows that all parties of a vertical course have. `state`: that of the party with the labels."""
    if table.row_units is not None and table.row_units.kind == "equal rows":  # only in this party's columns
        table = replace(table, row_units=None)
    return Shard(table, as_tensor(state["rows"])[int(state["training"]) :])


def of_last_round(metrics: Mapping[str, float], tested: Sequence[Shard], *, choices: bool = False) -> Quality | None:
    """The quality by the metrics that a round has measured on these rows; None if it has not.

    `choices`: whether the rows are the items that users chose, among drawn ones.
    """
    rows = sum(map(len, tested))
    if not rows:
        return None
    dataset = tested[0].dataset
    if dataset.vocabulary:  # to guess is to find all tokens equally likely
        guess = {"loss": math.log(dataset.vocabulary)}
        return Quality(rows, "loss", {"loss": metrics["loss"]}, guess) if "loss" in metrics else None
    by, guessing, trials = _guess(metrics, tested, choices=choices)
    if not math.isfinite(value := metrics.get(by, math.nan)):
        return Quality(rows, by, {}, {by: guessing}) if by in metrics else None
    units = [np.unique(part.row_units.clusters, return_inverse=True)[1] for part in tested]
    clusters = np.concatenate([keys * len(units) + number for number, keys in enumerate(units)])
    effect = largest_effect(clusters, np.ones(rows))  # without the predictions, the rows of a unit count as copies
    sample = SampleDesign(len(np.unique(clusters)), effect)
    return Quality(rows, by, {by: value}, {by: guessing}).with_interval(trials, sample)


def _guess(metrics: Mapping[str, float], tested: Sequence[Shard], *, choices: bool) -> tuple[str, float, float]:
    """The metric to judge by, its value for guessing, and the trials behind it; see `trials_of`."""
    dataset, rows = tested[0].dataset, sum(map(len, tested))
    has_auc = math.isfinite(metrics.get("auc", math.nan))
    labels = [part.labels for part in tested]
    if choices:
        chosen = sum(float(each.sum()) for each in labels)
        return "auc", 0.5, area_trials([(chosen, rows - chosen)])
    if dataset.task in ("multilabel", "masks"):
        y = torch.cat(labels)
        if dataset.task == "multilabel" and has_auc:
            counts = zip((y > 0.5).sum(0).tolist(), (y <= 0.5).sum(0).tolist(), strict=True)
            return "auc", 0.5, area_trials([each for each in counts if all(each)] or [(1, 1)])
        shares = y.nanmean(0)  # NaN: not measured
        return "accuracy", float(torch.maximum(shares, 1 - shares).nanmean()), rows
    if dataset.y.is_floating_point():
        y = torch.cat([part.dataset.in_label_units(part.labels) for part in tested])
        rmse = metrics.get("rmse", 0.0)
        trials = trials_of("rmse", np.array([1, metrics.get("mae", _USUAL_MAE * rmse), rmse * rmse]), rows)
        return "rmse", float(y.var(0, correction=0).mean().sqrt()), trials
    y = torch.cat([each[each >= 0] for each in labels])  # the others are ignored
    guessing = int(np.unique(y.numpy(), return_counts=True)[1].max(initial=0)) / max(1, len(y))
    if len(dataset.classes) == 2 and UNBALANCED < guessing < 1 and has_auc:
        return "auc", 0.5, area_trials([(guessing * rows, (1 - guessing) * rows)])
    return "accuracy", guessing, rows
