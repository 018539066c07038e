"""`group.sum` gives a metric of torchmetrics the score of all sites' rows."""

import warnings
from functools import partial

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.errors import InvalidTree
from p2pfl.sums.trees.torch_metrics import has_summed_states, is_metric, named_states, with_states
from tests.end_to_end.process import free_port
from tests.modules.jobs import run_job
from tests.script.test_pooled_values import simulate, train_once

pytestmark = pytest.mark.slow
ROWS = [12, 90, 31]
BINS = 21


@pytest.fixture
def tm():
    return pytest.importorskip("torchmetrics")


def rows_of(site):
    """The sites differ in size and in their share of positives. Scores lie between the thresholds of the bins."""
    draws = np.random.default_rng(site)
    labels = draws.random(ROWS[site]) < [0.8, 0.15, 0.5][site]
    scores = (draws.integers(0, 13, ROWS[site]) + 7 * labels + 0.5) / (BINS - 1)
    return torch.tensor(scores, dtype=torch.float32), torch.tensor(labels).long()


def scoring(tm):
    with p2pfl.Group() as group:
        train_once(group)
        scores, labels = rows_of(group.index)
        f1 = tm.F1Score("binary")
        f1.update(scores, labels)
        own = f1.compute()  # fills the cache
        rmse = tm.MeanSquaredError(squared=False)
        rmse(scores.clone().requires_grad_(), labels.float())  # keeps a score with gradients
        several = tm.MetricCollection(
            {"auroc": tm.AUROC("binary", thresholds=BINS), "p": tm.Precision("binary"), "r": tm.Recall("binary")},
            prefix="test_",
        )
        several.update(scores[:5], labels[:5])
        several.update(scores[5:], labels[5:])  # reaches only the first of each compute group

        pooled = group.sum(f1, name="f1")
        assert type(pooled) is type(f1) and group.latest.compute() == pooled.compute()
        assert f1.compute() == own and f1.tp + f1.fp + f1.tn + f1.fn == len(labels)
        tree = group.sum({"rmse": rmse, "several": several, "test": {"rows": len(labels)}})
        found = {"f1": pooled.compute(), "rmse": tree["rmse"].compute(), **tree["several"].compute()}
        group.average({"f1": found["f1"]}, weight=1)
        curves = {each["name"]: each["value"] for each in group.history if each["round"] is None}
        return {name: float(score) for name, score in found.items()}, curves


@pytest.mark.parametrize("topology", ["peers", "star", "ring"])
def test_scores_are_those_of_scikit_learn_on_all_rows(tm, topology):
    reference = pytest.importorskip("sklearn.metrics")
    scores, labels = (np.concatenate(each) for each in zip(*map(rows_of, range(3)), strict=True))
    expected = {
        "f1": reference.f1_score(labels, scores > 0.5),
        "rmse": reference.mean_squared_error(labels, scores) ** 0.5,
        "test_auroc": reference.roc_auc_score(labels, scores),
        "test_p": reference.precision_score(labels, scores > 0.5),
        "test_r": reference.recall_score(labels, scores > 0.5),
    }
    results = simulate(partial(scoring, tm), topology).results
    assert len(results) == 3
    for found, curves in results:
        assert found == pytest.approx(expected, abs=1e-6)
        assert curves == pytest.approx({"test.rows": sum(ROWS), "f1": expected["f1"]}, abs=1e-6)


def test_a_site_without_rows_gets_the_others_score_without_a_warning(tm):
    async def script():
        async with p2pfl.Group() as group:
            metric = tm.MeanAbsoluteError()
            if group.index:
                metric.update(torch.full((group.index,), 3.0 * group.index), torch.zeros(group.index))
            pooled = await group.sum(metric)
            with warnings.catch_warnings(action="error"):
                return float(pooled.compute())

    assert simulate(script, "peers").results == pytest.approx([(3 + 6 + 6) / 3] * 3)


def test_metrics_that_agree_on_one_sites_rows_keep_their_own_sums(tm):
    def updated(*scores):
        both = tm.MetricCollection({f"at{at}": tm.Recall("binary", threshold=at / 10) for at in (3, 7)})
        both.update(torch.tensor(scores), torch.ones(len(scores), dtype=torch.long))
        return both

    here, there = updated(0.9), updated(0.5)
    sums = [a + b for (_, a), (_, b) in zip(named_states(here, 1), named_states(there, 1), strict=True)]
    assert with_states(here, sums).compute() == {"at3": 1, "at7": 0.5}
    assert len(here.compute_groups) == 1


def test_other_metrics_are_refused_before_anything_is_sent(tm):
    class Undeclared(tm.Metric):
        def update(self, hits):
            self.hits = hits

        def compute(self):
            return self.hits

    smoothed = tm.SumMetric()
    smoothed.add_state("prior", torch.tensor(1.0), dist_reduce_fx="sum")
    refused = [
        (tm.AUROC("binary"), "thresholds="),
        (tm.MetricCollection([tm.F1Score("binary"), tm.AUROC("binary")]), "BinaryAUROC.*thresholds="),
        (tm.MaxMetric(), "max_value"),
        (tm.PearsonCorrCoef(), "group.average"),
        (smoothed, "prior"),
        (tm.Precision("binary") + tm.Recall("binary"), "other metrics"),
        (tm.wrappers.Running(tm.SumMetric(), window=2), "other metrics"),
        (tm.ClasswiseWrapper(tm.F1Score("multiclass", num_classes=3, average=None)), "other metrics"),
        (Undeclared(), "add_state"),
    ]
    assert all(is_metric(metric) and not has_summed_states(metric) for metric, _ in refused)
    assert has_summed_states(tm.F1Score("binary")) and not is_metric(torch.nn.Linear(1, 1))

    def script():
        with p2pfl.Group() as group:
            for metric, words in refused:
                with pytest.raises(InvalidTree, match=words):
                    group.sum({"rows": 1, "score": metric})
            with pytest.raises(InvalidTree, match=r"group\.sum"):
                group.average(tm.F1Score("binary"), weight=1)
            return group.step

    assert simulate(script, "peers").results == [0] * 3


RANKS = """
import sys
import pytest
import torch.distributed as dist
import p2pfl
from torchmetrics import SumMetric

def counted(**options):
    metric = SumMetric(**options)
    metric.update(1 + 10 * dist.get_rank())
    return metric

dist.init_process_group("gloo")
alone, _ = dist.new_subgroups(1)
with p2pfl.Group(peers=sys.argv[1], listen=sys.argv[1], masked=False) as group:
    for metric in (counted(), counted(sync_on_compute=False), counted(process_group=dist.group.WORLD)):
        pooled = group.sum({"metric": metric, "number": 5 + dist.get_rank()})
        assert pooled["metric"].compute() == 12 and pooled["number"] == 5
        assert metric.sum_value == 1 + 10 * dist.get_rank()
    with metric.sync_context():
        assert group.sum(metric).compute() == 12
    with pytest.raises(p2pfl.InvalidTree, match="process_group="):
        group.sum(counted(process_group=alone))
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.sockets
@pytest.mark.preloaded("pytest", "torch.distributed", "torchmetrics")
@pytest.mark.usefixtures("tm")
def test_a_site_counts_the_rows_of_each_of_its_ranks_once(tmp_path):
    (tmp_path / "ranks.py").write_text(RANKS)
    codes, outputs = run_job("ranks", 2, tmp_path, f"127.0.0.1:{free_port()}", seconds=200)
    assert codes == [0, 0], "\n".join(outputs)
