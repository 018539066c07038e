"""The terms of a course: how it protects a site that trains, as far as its settings show."""

import math
from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from typing import Any

from p2pfl.course.shape import CourseShape
from p2pfl.data.specs import DataSpec
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.per_seat import HostTrain, SeatTables
from p2pfl.privacy.spec import LARGE_DELTA, WEAK_EPSILON
from p2pfl.privacy.spent import Spent
from p2pfl.rounds.privacy_names import HOOD, MASKED, PRIVACY, SECAGG
from p2pfl.rounds.secure_settings import SecAggSpec
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["WEAK_EPSILON", "Terms"]

_NOISE = {"plain": 0, "cdp": 1, "ddp": 2, "decor": 2, "ldp": 3}  # the higher, the fewer parties must be trusted


class Terms(CourseShape):
    """The shape of a course that is given as nested tables, with what follows from it for a site's privacy."""

    tables: Mapping[str, Any]

    def with_values(self, table: str, values: Mapping[str, Any]) -> dict[str, Any]:
        """The tables, with other values in one of them."""
        return {**self.tables, table: {**self.tables.get(table, {}), **values}}

    def with_train(self, own: HostTrain) -> Terms:
        """The terms for a host that sets these values of [train] for itself."""
        return Terms(self.with_values("train", own)) if own else self

    def data_of(self, seat: int | None) -> DataSpec:
        """The table [data], with the values that [nodes] has for a seat. None: without any."""
        name = "" if seat is None else SeatTables.of(self.nodes, self.groups).name_of(seat)
        return Terms(self.with_values("data", self.nodes[name].data)).data if name else self.data

    @property
    def sums(self) -> str:
        """The kind of masked sum; empty if there is none."""
        mode = self.settings.privacy
        return mode if mode in (*PRIVACY[1:], HOOD, MASKED) else ""

    @cached_property
    def secagg(self) -> SecAggSpec:
        """The table [course.secagg] of a course with a server."""
        return self._table(SecAggSpec, "course", "secagg")

    @property
    def own_sums(self) -> str:
        """The setting, if any, by which a method on tables shows the sums of each single site."""
        if not self.kind.answers_questions:
            return ""
        if self.settings.site_intercepts:
            return "course.site_intercepts"
        return "course.sites" if self.settings.sites else "course.by_site" * self.settings.by_site

    @property
    def own_values(self) -> str:
        """The values of a site that `own_sums` shows."""
        return "estimates" if self.own_sums == "course.by_site" else "counts and means"

    @property
    def sends_bins(self) -> bool:
        """Whether the passive parties of vertical trees send the bin number of each cell."""
        return self.family == "vertical" and self.settings.send == "bins"

    @property
    def pools(self) -> bool:
        """Whether the sites may prepare their data together, by one sum."""
        together = self.prepare == "together" and not self.data.ranges
        together = together and not any(node.data for node in self.nodes.values())
        return together and self.kind.shares_model and self.partition.scheme == "own" and self.noise.plain

    @property
    def epsilon(self) -> float:
        """An upper bound for the epsilon of one run; infinite without noise that protects, or if none is known."""
        noise = self.noise
        if noise.plain or noise.deterministic_noise or noise.delta > LARGE_DELTA:
            return math.inf
        if noise.epsilon:
            return noise.epsilon
        rounds = self.settings.rounds or 1
        times = min(rounds, noise.participations or rounds)
        if noise.per_example:  # as if each step drew all rows, whose number is not known here
            if noise.mode == "ddp" or not all(each.steps for each in self.trains.different):
                return math.inf  # the cost of rounding depends on the model, and the steps of a pass on the rows
            if self.settings.edge_rounds > 1:
                return math.inf  # the trainings of a round depend on the site's place in the tree
            times *= max(each.steps for each in self.trains.different)
        return Spent(times * (noise.sensitivity / noise.noise_multiplier) ** 2).epsilon(noise.delta_of(self.seats))

    @property
    def is_noisy(self) -> bool:
        """Whether noise protects a site's updates in one run. The hub chooses it, so rules ask `noise_suffices`."""
        return self.noise.mode != "cdp" and self.epsilon <= WEAK_EPSILON

    @property
    def budget_rule(self) -> str:
        """The rule of a policy against which the epsilon of this course counts."""
        return "example_epsilon_max" if self.noise.per_example else "epsilon_max"

    @property
    def has_noisy_tables(self) -> bool:
        """Whether it is a method on tables with noise. Those hide no small groups, however weak the noise is."""
        return self.kind.answers_questions and not self.noise.plain

    @property
    def sends_metrics(self) -> bool:
        """Whether a site sends what it has measured on its own rows. In gossip, metrics stay where they are."""
        asked = self.settings.evaluate in ("clients", "both") and self.family != "gossip"
        return asked or self.entry.tunes

    @property
    def steered_by(self) -> str:
        """The setting, if any, by which a site's own held-out rows choose the model or the end once it is elected."""
        return self.settings.steered_by * (self.settings.is_elected and self.partition.scheme == "own")

    @property
    def pooling(self) -> str:
        """The sum by which sites pool their held-out metrics at the end: `masked`, `plain`, or empty for none."""
        wanted = self.pools_metrics and self.kind.trains and (self.settings.is_elected or not self.is_hubless)
        if not (wanted and self.partition.scheme == "own" and self.noise.plain):
            return ""
        if self.is_open:  # the sites are not known in advance
            return "masked"
        sites = self.seats - (self.family in ("server", "personal", "own") and not self.settings.server_trains)
        return "masked" if sites >= FEWEST_MASKED else "" if self.sums else "plain"

    @property
    def merges_held_out(self) -> bool:
        """Whether every site merges its rows for the pooled metrics, because peers are promised to see only sums."""
        return self.settings.is_elected and bool(self.sums)

    @property
    def cohort(self) -> int:
        """The most sites that a masked sum can have, including a server that trains. If open: at the start."""
        if self.sums == HOOD:
            return self.seats - 1
        seats = self.least if self.is_open else self.seats
        others = seats - (not (self.settings.server_trains or self.all_add))
        if self.entry.receivers == "edge" and self.topology_family in ("", "hierarchy") and not self.topology_text:
            others = max(1, others // max(1, self.topology_edges) - 1)  # the clients of the smallest edge
        expected = max(1, round(self.settings.fraction * others))
        asked = min(others, math.ceil(expected * (1 + self.settings.over_selection) - 1e-9))
        return math.ceil(asked / (self.settings.robust_groups or 1))

    @property
    def inequality(self) -> str:
        """The setting that makes sites train differently; empty if all train alike."""
        if not self.kind.trains:
            return ""
        differences = {
            "[nodes]": self.has_seat_variants
            or any(_as_trained(each) != _as_trained(self.trains.general) for each in self.trains.different),
            "course.hosts_may_set": bool(self.settings.hosts_may_set),
            "[attack]": bool(self.attack),
            "partition.shift": self.partition.shift_strength > 0,
            "partition.concepts": self.partition.concepts > 1,
        }
        return next((setting for setting, differs in differences.items() if differs), "")

    def rows_behind(self, seat: int | None = None, rows: int | None = None) -> float:
        """The fewest rows behind one update of a seat that trains on `rows` rows. None: any seat; enough rows."""
        specs = self.trains.different if seat is None else (self.trains[seat],)
        return min(self._rows_of(spec, math.inf if rows is None else rows) for spec in specs)

    def _rows_of(self, spec: TrainSpec, rows: float) -> float:
        tried = self.settings.over if self.entry.tunes else {}
        size = min(*tried.get("batch_size", [spec.batch_size]), rows)
        steps = min(each or math.inf for each in tried.get("steps", [spec.steps]))
        if spec.within_seconds or (steps < math.inf and self.settings.stragglers):
            steps = 1
        left_out = rows % size if spec.drop_last and 0 < rows < math.inf else 0
        return float(min(rows - left_out, steps * size)) if rows else 0.0

    def weaker_than(self, other: Terms, min_rows: int) -> list[str]:
        """The settings by which this course protects a site less than another one."""
        ours, theirs = self._levels(min_rows), other._levels(min_rows)
        weaker = [name for name, level in theirs.items() if ours.get(name, math.inf) < level]
        changed = {
            "course.name": self.algorithm != other.algorithm and not self._is_like(other),
            "course.private": self.settings.kept_tensors != other.settings.kept_tensors,
            "data.person": other.data.person not in ("", self.data.person),
            "data.drop": not set(self.data.drop) >= set(other.data.drop),
            "data.label": self.data.label != other.data.label,
            "data.text": self.data.text != other.data.text,
            "data.time": self.data.time != other.data.time,
        }
        return [*weaker, *(name for name, differs in changed.items() if differs)]

    def _is_like(self, other: Terms) -> bool:
        """Whether another algorithm sends the same things to the same nodes."""
        spread = self.entry.receivers != "usual" or self.entry.tunes
        return self.family == other.family and self.family in ("server", "gossip") and not spread

    def _levels(self, min_rows: int) -> dict[str, float]:
        """Numbers by the name of a setting. A higher number protects more."""
        levels: dict[str, float] = {
            "course.privacy": {"": 0, SECAGG: 1, HOOD: 1}.get(self.sums, 2),
            "privacy.mode": _NOISE[self.noise.mode],
            "partition.edges": -(1 + (self.partition.edges == "neighbours")) * self.partition.exchanges_sums,
            "topology.open": not self.is_open,
            "course.endless": not self.is_endless,
            "course.evaluate": not self.sends_metrics,
            "metrics.pooled": ("plain", "masked", "").index(self.pooling),
            "course.coordinator": self.settings.coordinator == "fixed",
            "train.batch_size and train.steps": min(self.rows_behind(), min_rows),
        }
        if not self.noise.plain:
            levels |= {
                "privacy.epsilon": -self.epsilon,
                "privacy.delta": -self.noise.delta_of(self.seats),
                "privacy.adjacency": self.noise.sensitivity,
                "privacy.colluders": self.noise.coalition,
                "privacy.unit": not self.noise.per_example,
                "course.keep and early stopping": not self.steered_by,
            }
        if self.noise.per_example and self.noise.noise_multiplier:  # each site has its own epsilon, from these
            levels["privacy.noise_multiplier"] = self.noise.noise_multiplier
            levels["course.rounds"] = -(self.settings.rounds or 1)
            levels["course.edge_rounds"] = -self.settings.edge_rounds
            levels["privacy.participations"] = -(self.noise.participations or math.inf)
            levels["train.batch_size"] = -max(each.batch_size for each in self.trains.different)
            levels["train.epochs"] = -max(each.epochs for each in self.trains.different)
            levels["train.steps"] = -max(each.steps for each in self.trains.different)
        return levels | self._levels_of_method()

    def _levels_of_method(self) -> dict[str, float]:
        """The same for the settings of masked sums, and those of the method."""
        course, levels = self.settings, dict[str, float]()
        if self.sums:
            levels |= {
                "topology.n": self.cohort - (course.server_trains or course.is_elected),
                "[nodes]": not self.inequality,
                "course.fraction": course.fraction,
                "course.quorum": course.quorum,
                "course.secagg.adversaries": course.secagg_adversaries,
                "course.secagg.colluders": course.secagg_colluders,
                "course.secagg.window": course.secagg_window,
            }
        return levels | (method_levels(self) if self.kind.trains else _method_levels_on_tables(self))


def method_levels(terms: Terms) -> dict[str, float]:
    """The levels of protection of the settings that only some methods have. A higher number protects more."""
    if terms.family != "vertical":
        return {}
    course = terms.settings
    return {
        "course.min_rows": course.min_rows,
        "course.key_bits": course.key_bits,
        "course.rows_per_column": course.rows_per_column,
        "course.columns_per_score": course.columns_per_score,
        "course.select.iv": not course.select_iv,
        "course.select.correlation": not course.select_correlation,
        "course.short_noise": not course.short_noise,
        "course.send": not terms.sends_bins,
        "course.column_epsilon": -(course.column_epsilon or math.inf) if terms.sends_bins else 0.0,
        "course.label_epsilon": -(course.label_epsilon or math.inf),
    }


def _as_trained(spec: TrainSpec) -> TrainSpec:
    """Training settings without those that do not change the result."""
    return replace(spec, tier="auto", checkpoint_seconds=0.0)


def _method_levels_on_tables(terms: Terms) -> dict[str, float]:
    """The levels of protection of the settings of these methods. A higher number protects more."""
    course = terms.settings
    return {
        "course.sites": not course.sites,
        "course.site_intercepts": not course.site_intercepts,
        "course.by_site": not course.by_site,
        "course.baseline": course.baseline != "common",
        "topology.family": not terms.all_add,
        "course.min_rows": course.min_rows,
    }
