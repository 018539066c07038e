"""Judges the models that the sites got, who is said to be in them, and the local state beside them."""

import re
from collections import Counter
from itertools import product

import numpy as np

from tests.script.course_backend.histories.plan import FEWEST_MASKED
from tests.script.course_backend.histories.record import TOLERANCE, Breach, is_close, rounds_in, sites_in

LOST_MEAN = r"mean of round \d+ is lost"
_SHIFT = 0.05  # after a failed masked sum, a server lets the sites train from a model that is shrunk by up to so much


def judge_means(record):
    if record.plan.column.is_gossip:
        for note in record.of("mean"):
            yield from _judge_mixture(record, note)
        yield from _judge_gossip_weights(record)
    else:
        yield from _judge_global_models(record)
    for note in record.of("mean"):
        yield from _judge_contributors(record, note)
    if record.plan.has_local:
        for note in record.of("round", "final"):
            yield from _judge_local_state(record, note)


def _judge_global_models(record):
    plan = record.plan
    may_shift = plan.faults and plan.column.servers and plan.column.is_masked
    means = {}
    for note in record.of("round", "mean", "final"):
        rounds = rounds_in(note.model)
        if note.kind == "round" and rounds < note.round:
            yield Breach("a round begins with an old model", note)
        if note.kind == "round" and record.was_warned(note, LOST_MEAN):
            rounds = note.round  # the site has got its own training of this round back
        for number, row in enumerate(note.model[:rounds]):
            if note.kind == "round" and may_shift:
                if not np.allclose(row, means.get(number, row), rtol=_SHIFT, atol=TOLERANCE):
                    yield Breach("two means of one round", note, f"{row} and {means[number]}")
            elif number not in means:
                means[number] = row
                yield from _judge_global_mean(record, note, number)
            elif not is_close(row, means[number]):
                yield Breach("two means of one round", note, f"{row} and {means[number]}")


def _judge_global_mean(record, note, number):
    plan = record.plan
    row = note.model[number]
    inside = sites_in(row)
    shares = record.shares(inside)
    for site in inside:
        trainings = record.of("trained", site=site, round=number)
        if not any(is_close(row[site], shares[site] * each.model[number, site]) for each in trainings):
            yield Breach("wrong mean", note, f"round {number} has {row}, not {shares}")
    fewest = FEWEST_MASKED if plan.column.is_masked else 1
    if min((len(inside & plan.cluster_of(site)) for site in inside), default=0) < fewest:
        yield Breach("mean of too few", note, f"round {number}")
    expected = {each.site for each in record.of("trained", round=number)}
    if not plan.column.samples:
        expected |= set(plan.sites) - {plan.leaver}
    if not plan.faults and inside != expected & plan.weighted:
        yield Breach("a healthy site is not in a mean", note, f"round {number}")


def _is_own_mixture(record, note):
    """In gossip, a site may also get the agreed model, or that of a neighbour that is ahead."""
    if rounds_in(note.model) != note.round + 1:
        return False
    if record.plan.column.is_masked:
        return True
    return not any(is_close(note.model, final.model) for final in record.of("final"))


def _judge_mixture(record, note):
    plan = record.plan
    for number, row in enumerate(note.model):
        trained = {each.site for each in record.of("trained", round=number) if each.time <= note.time}
        if not sites_in(row) <= trained & plan.weighted or row.min() < -TOLERANCE:
            yield Breach("wrong mean", note, f"round {number} has {row}")
    # A round's marks are the mixing weights, unless updates are scaled under masks, or a model comes without a mark.
    do_all_mark = all(plan.weights) and not record.of("left", "break", "finish")
    if plan.column.is_masked or not do_all_mark or not _is_own_mixture(record, note):
        return
    row = note.model[note.round]
    choices = product(*(record.of("trained", site=site, round=note.round) for site in sites_in(row)))
    mixtures = (sum(row[each.site] * each.model for each in choice) for choice in choices)
    if not is_close(row.sum(), 1) or not any(is_close(note.model, each) for each in mixtures):
        yield Breach("wrong mean", note, f"{note.model.tolist()} is no mixture of the sites' models")


def _judge_gossip_weights(record):
    """Without faults, mixing preserves the mean of all models, and each site has its share in that."""
    plan = record.plan
    finals = record.of("final")
    if plan.faults or plan.stop == "break" or len(finals) < len(plan.sites):
        return
    mean = np.mean([note.model[: plan.stop_after] for note in finals], axis=0)
    shares = record.shares(plan.sites)
    if not is_close(mean, shares):
        yield Breach("the final models ignore the weights", finals[0], f"{mean.tolist()}, not {shares}")


def _judge_contributors(record, note):
    plan = record.plan
    if plan.backup_round is not None and not (note.contributors or note.counted) and note.time > plan.faults[0].end:
        return  # A restored server may have lost the record of this mean, and then names nobody.
    rounds = rounds_in(note.model)
    cluster = plan.cluster_of(note.site)
    inside = sites_in(note.model[note.round]) & cluster
    if note.counted and not (note.site in inside and note.site in note.contributors):
        yield Breach("counted, but not in the mean", note)
    if note.site in inside and not note.counted and not record.is_repeated(note, "trained"):
        yield Breach("in the mean, but not counted", note)
    if rounds <= note.round:
        # This round has no mean, so `contributors` may still describe an earlier result.
        results = record.of("mean", "pooled", site=note.site, start=note.start)
        earlier = [each.contributors for each in results[: results.index(note)]]
        is_true = note.contributors in (set(), sites_in(note.model[rounds - 1]) & cluster, *earlier[-1:])
        if not rounds and plan.topology == "peers":  # there, the first weights are a result too, and come from one site
            is_true = is_true or len(note.contributors) == 1
    elif plan.column.is_gossip and not _is_own_mixture(record, note):
        is_true = note.contributors <= inside
    else:
        # A straggler gets the latest model, and may be told who is in that.
        is_true = note.contributors in (inside, sites_in(note.model[rounds - 1]) & cluster)
    if not is_true:
        yield Breach("wrong contributors of a mean", note)


def _judge_local_state(record, note):
    warnings = record.of("warning", site=note.site)
    if any(re.search(f"local state|{LOST_MEAN}", each.text) for each in warnings):  # the state outlasts a restart
        return
    if note.kind == "final" and record.was_warned(note, "lacks a final model"):  # its loop has raised
        return
    counted = {number for number, row in enumerate(note.model[: note.round]) if note.site in sites_in(row)}
    repeated = Counter(note.local) - Counter(set(note.local))
    if not counted <= set(note.local) or repeated - _deferred_rounds(record, note.site):
        yield Breach("the local state is off, without a warning", note)


def _deferred_rounds(record, site):
    """How often a quiet site has come back from each round without its mean. It then trains that round again."""
    if record.plan.weights[site]:
        return Counter()
    return Counter(note.round for note in record.of("mean", site=site) if rounds_in(note.model) <= note.round)
