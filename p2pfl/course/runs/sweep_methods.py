"""Turns the runs in the folder of a sweep into methods, and says which one is ahead. Needs no torch."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any
from urllib.parse import unquote

from p2pfl.course.runs.over_seeds import SeedMean
from p2pfl.course.runs.summaries import Result, run_names
from p2pfl.course.shape import CourseShape
from p2pfl.host.monitoring.words import counted, listed, short_but_distinct
from p2pfl.rounds.stopping import Goal

__all__ = ["by_method", "is_sweep", "lead_sentence", "mean_of", "seeds_in"]

_FEWEST_SEEDS = 3  # by luck, three seeds beat three others once in 20 times, and two beat two once in 6


def seeds_in(path: Path) -> list[Path]:
    """The runs in the folder of a sweep, or in that of one of its labels; none for another folder."""
    pattern = "seed-*/metrics.jsonl" if (path / "search.json").exists() else "*/seed-*/metrics.jsonl"
    return sorted(file.parent for file in path.glob(pattern))


def is_sweep(results: Sequence[Result]) -> bool:
    """Whether these runs are compared as methods."""
    return len(results) > 1 and any(result.is_seed for result in results)


def by_method(results: Sequence[Result], goal: Goal) -> list[Result]:
    """One result for each label, the best mean first. A run from outside a sweep is a method with one seed."""
    folders: dict[Path, list[Result]] = {}
    for result in results:
        folders.setdefault(result.path.parent if result.is_seed else result.path, []).append(result)
    methods = [
        Result(folder, unquote(name), seeds[0].course, _mean_rows(seeds), {}, seeds=seeds)
        for (folder, seeds), name in zip(folders.items(), run_names([*folders]), strict=True)
    ]
    sign = -1 if goal.falls(goal.by) else 1
    merits = {method.name: sign * mean_of(method, goal.by).mean for method in methods}
    return sorted(methods, key=lambda method: -merit if math.isfinite(merit := merits[method.name]) else math.inf)


def mean_of(method: Result, metric: str) -> SeedMean:
    """The mean of a method as in `Sweep.summary`: over the seeds that came to an end, and NaN if one has diverged."""
    return SeedMean.of([seed.kept(metric) for seed in method.seeds if seed.report] or [math.nan])


def _mean_rows(seeds: Sequence[Result]) -> list[dict[str, Any]]:
    """The mean of each round that all ended seeds have. None after divergence, whose values would dwarf all others."""
    ended = [{row["round"]: row for row in seed.rows} for seed in seeds if seed.report]
    if not ended or any("divergence" in seed.report for seed in seeds):
        return []
    rows = []
    for round in sorted(set(ended[0]).intersection(*ended)):
        alike = [seed[round] for seed in ended]
        values = _shared([row["metrics"] for row in alike])
        costs = {name: fmean(each) for name, each in _shared(alike).items() if name in ("virtual_seconds", "bytes")}
        means = {name: fmean(each) for name, each in values.items()}
        bands = {name: (min(each), max(each)) for name, each in values.items()}
        rows.append({"round": round, "metrics": means, "bands": bands} | costs)
    return rows


def _shared(rows: Sequence[Mapping[str, Any]]) -> dict[str, list[Any]]:
    return {name: [row[name] for row in rows] for name in rows[0] if all(name in row for row in rows)}


def lead_sentence(methods: Sequence[Result], goal: Goal) -> str:
    """A headline on the result of `by_method`. A method wins only if its worst seed beats the best of each other."""
    labels = short_but_distinct([method.name for method in methods])
    ranked = [replace(each, name=labels[each.name]) for each in methods if math.isfinite(mean_of(each, goal.by).mean)]
    if not ranked:
        return f"No method has a mean {goal.by}"
    best, *others = ranked
    name, mean = best.name, mean_of(best, goal.by)
    if not others:
        return f"Only {name} has a mean {goal.by}" if len(methods) > 1 else f"{name} has {goal.by} {mean}"
    if tied := [other.name for other in others if mean_of(other, goal.by).mean == mean.mean]:
        return f"{listed([best.name, *tied], whole=True)} have the same mean {goal.by}"
    if doubt := _doubt(ranked, goal):
        return f"{name} has the best mean {goal.by}, but {doubt}"
    return f"{name} beats {listed([other.name for other in others], whole=True)} on {goal.by} in every seed"


def _doubt(ranked: Sequence[Result], goal: Goal) -> str:
    """The reason why the first method may not be the best, or else empty."""
    if broken := [method.name for method in ranked if not all(seed.has_ended for seed in method.seeds)]:
        return f"not all seeds of {listed(broken, whole=True)} have finished"
    if len({CourseShape(method.seeds[0].config).settings.rounds for method in ranked}) > 1:
        return "the methods differ in their number of rounds"
    fewest = min(ranked, key=lambda method: len(method.seeds))
    if len(fewest.seeds) < _FEWEST_SEEDS:
        return f"{fewest.name} has only {counted(len(fewest.seeds), 'seed')}"
    sign = -1 if goal.falls(goal.by) else 1
    ours, *theirs = ([sign * seed.kept(goal.by) for seed in method.seeds] for method in ranked)
    close = [method.name for method, merits in zip(ranked[1:], theirs, strict=True) if max(merits) >= min(ours)]
    return f"its seeds overlap with those of {listed(close, whole=True)}" if close else ""
