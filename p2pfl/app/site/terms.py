"""The terms of a course: how it protects a site that trains, as far as its settings show."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, TypeVar

import msgspec

from p2pfl.app.course.catalogue import entry_of, kind_of
from p2pfl.data.specs import DataSpec, PartitionSpec
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.per_seat import HostTrain, NodeSpec, SeatTables, TrainSpecs
from p2pfl.privacy.protocols.exact import MIN_MASKED
from p2pfl.privacy.spec import LARGE_DELTA, PrivacySpec
from p2pfl.privacy.spent import Spent
from p2pfl.rounds.secure_settings import HOOD, MASKED, PRIVACY, SECAGG, SecAggSpec
from p2pfl.topology.file import loads

__all__ = ["WEAK_EPSILON", "Terms"]

ValueT = TypeVar("ValueT")

WEAK_EPSILON = 100.0
"""Noise that leaves a run with a larger epsilon than this counts as none."""
_NAMED_COLUMNS = ("label", "text", "time")
_NOISE = {"plain": 0, "cdp": 1, "ddp": 2, "decor": 2, "ldp": 3}  # the higher, the fewer parties must be trusted


@dataclass(frozen=True)
class Terms:
    """A course, given as nested tables. Its algorithm is not imported, so the tables may come from any peer.

    The properties raise msgspec.ValidationError and ConfigError for tables that no course file can have.
    """

    tables: Mapping[str, Any]

    def setting(self, name: str, default: ValueT, table: str = "course") -> ValueT:
        """A setting that not every algorithm has. A user's own may give the name another type and meaning."""
        value: Any = self.tables.get(table, {}).get(name, default)
        kinds = (int, float) if isinstance(default, float) else type(default)
        return value if isinstance(value, kinds) else default  # type: ignore[return-value]  # an int is a float

    @property
    def algorithm(self) -> str:
        """The name of the algorithm."""
        return self.setting("name", "")

    @property
    def family(self) -> str:
        """`server`, `personal`, `gossip`, `vertical` or `tables`; `own` for a user's algorithm that trains."""
        return kind_of(self.tables.get("course", {}))

    @property
    def is_open(self) -> bool:
        """Whether nodes may join and leave at any time."""
        return self.setting("open", False, "topology")

    @property
    def is_hubless(self) -> bool:
        """Whether the course is open and among peers. Then nodes claim their seats, and each admits newcomers."""
        return self.is_open and self.family == "gossip"

    @property
    def sums(self) -> str:
        """The kind of secure sum; empty if there is none."""
        mode = self.setting("privacy", "plain")
        return mode if mode in (*PRIVACY[1:], HOOD, MASKED) else ""

    @property
    def server_trains(self) -> bool:
        """Whether the server has rows too, and trains on them."""
        return self.setting("server_trains", False)

    @property
    def hosts_may_set(self) -> tuple[str, ...]:
        """The settings of [train] that each host may choose for itself."""
        return self._names("hosts_may_set")

    @property
    def asked(self) -> tuple[str, ...]:
        """The facts that the server asks each client for."""
        return self._names("ask")

    def _names(self, setting: str) -> tuple[str, ...]:
        """A list of names in [course]. It is a tuple until it has been sent."""
        return (*self.setting(setting, ()), *self.setting(setting, []))

    def with_train(self, own: HostTrain) -> Terms:
        """The terms for a host that sets these values of [train] for itself."""
        return Terms({**self.tables, "train": {**self.tables.get("train", {}), **own}}) if own else self

    @property
    def all_add(self) -> bool:
        """Whether the sites of a method on tables are peers, each of which adds the sums."""
        return self.family == "tables" and self.setting("family", "", "topology") == "full"

    @property
    def own_sums(self) -> str:
        """The setting, if any, by which a method on tables shows the sums of each single site."""
        given = (f"course.{name}" for name in ("sites", "site_intercepts") if self.setting(name, False))
        return next(given, "") if self.family == "tables" else ""

    @property
    def sends_bins(self) -> bool:
        """Whether the passive parties of vertical trees send the bin number of each cell."""
        return self.family == "vertical" and self.setting("send", "") == "bins"

    @property
    def pools(self) -> bool:
        """Whether the sites may prepare their data together, by one sum."""
        together = self.setting("prepare", "alone", "data") == "together" and not self.data.ranges
        together = together and not self._has_nodes_with("data")
        trains = self.family not in ("vertical", "tables")
        return together and trains and self.partition.scheme == "own" and self.noise.plain

    @cached_property
    def noise(self) -> PrivacySpec:
        """The table [privacy]."""
        return msgspec.convert(self.tables.get("privacy", {}), PrivacySpec)

    @cached_property
    def data(self) -> DataSpec:
        """The table [data]."""
        return msgspec.convert(self.tables.get("data", {}), DataSpec)

    @cached_property
    def partition(self) -> PartitionSpec:
        """The table [partition]."""
        return msgspec.convert(self.tables.get("partition", {}), PartitionSpec)

    @cached_property
    def secagg(self) -> SecAggSpec:
        """The table [course.secagg] of a course with a server."""
        return msgspec.convert(self.setting("secagg", {}), SecAggSpec)

    def data_of(self, seat: int | None) -> DataSpec:
        """The table [data], with the values that [nodes] has for a seat. None: without any."""
        nodes = msgspec.convert(self.tables.get("nodes", {}), dict[str, NodeSpec])
        name = "" if seat is None else SeatTables.of(nodes, self.setting("groups", {}, "metrics")).name_of(seat)
        return msgspec.convert({**self.tables.get("data", {}), **nodes[name].data}, DataSpec) if name else self.data

    def _has_nodes_with(self, *names: str) -> bool:
        """Whether a table of [nodes] has one of these tables."""
        return any(node.get(name) for node in self.tables.get("nodes", {}).values() for name in names)

    @cached_property
    def trains(self) -> TrainSpecs:
        """The training settings by seat."""
        train = msgspec.convert(self.tables.get("train", {}), TrainSpec)
        nodes = msgspec.convert(self.tables.get("nodes", {}), dict[str, NodeSpec])
        return TrainSpecs.of(train, nodes, self.setting("groups", {}, "metrics"))

    @cached_property
    def seats(self) -> int:
        """The number of nodes."""
        text = self.setting("text", "", "topology")
        return loads(text).schedule.n if text else self.setting("n", 9, "topology")

    @property
    def epsilon(self) -> float:
        """An upper bound for the epsilon of one run; infinite without noise that protects, or if none is known."""
        noise = self.noise
        if noise.plain or noise.deterministic_noise or noise.delta > LARGE_DELTA:
            return math.inf
        if noise.epsilon:
            return noise.epsilon
        rounds = self.setting("rounds", 1)
        times = min(rounds, noise.participations or rounds)
        if noise.per_example:  # as if each step drew all rows, whose number is not known here
            if noise.mode == "ddp" or not all(each.steps for each in self.trains.different):
                return math.inf  # the cost of rounding depends on the model, and the steps of a pass on the rows
            times *= max(each.steps for each in self.trains.different)
        return Spent(times * (noise.sensitivity / noise.noise_multiplier) ** 2).epsilon(noise.delta_of(self.seats))

    @property
    def is_noisy(self) -> bool:
        """Whether a site's updates are protected by noise against everybody who receives them."""
        return self.noise.mode != "cdp" and self.epsilon <= WEAK_EPSILON

    @property
    def sends_metrics(self) -> bool:
        """Whether a site sends what it has measured on its own rows. In gossip, metrics stay where they are."""
        asked = self.setting("evaluate", "none") in ("clients", "both") and self.family != "gossip"
        return asked or entry_of(self.algorithm).tunes

    @property
    def pooling(self) -> str:
        """The sum by which sites pool their held-out metrics at the end: `masked`, `plain`, or empty for none."""
        wanted = self.setting("pooled", False, "metrics") and self.family != "tables" and not self.is_hubless
        if not (wanted and self.partition.scheme == "own" and self.noise.plain):
            return ""
        if self.is_open:  # the sites are not known in advance
            return "masked"
        sites = self.seats - (self.family in ("server", "personal", "own") and not self.server_trains)
        return "masked" if sites >= MIN_MASKED else "" if self.sums else "plain"

    @property
    def cohort(self) -> int:
        """The most sites that a secure sum can have, including a server that trains. If open: at the start."""
        if self.sums == HOOD:
            return self.seats - 1
        seats = self.setting("least", 2, "topology") if self.is_open else self.seats
        others = seats - (not (self.server_trains or self.all_add))
        expected = max(1, round(self.setting("fraction", 1.0) * others))
        asked = min(others, math.ceil(expected * (1 + self.setting("over_selection", 0.0)) - 1e-9))
        return math.ceil(asked / (self.setting("robust", {"groups": 0}).get("groups") or 1))

    @property
    def inequality(self) -> str:
        """The setting that makes sites train differently; empty if all train alike."""
        if self.family == "tables":
            return ""
        differences = {
            "[nodes]": self._has_nodes_with("data", "model")
            or any(_as_trained(each) != _as_trained(self.trains.general) for each in self.trains.different),
            "course.hosts_may_set": bool(self.hosts_may_set),
            "[attack]": bool(self.setting("name", "", "attack")),
            "partition.shift": self.partition.shift_strength > 0,
            "partition.concepts": self.partition.concepts > 1,
        }
        return next((setting for setting, differs in differences.items() if differs), "")

    def rows_behind(self, seat: int | None = None, rows: int | None = None) -> float:
        """The fewest rows behind one update of a seat that trains on `rows` rows. None: any seat; enough rows."""
        specs = self.trains.different if seat is None else (self.trains[seat],)
        return min(self._rows_of(spec, math.inf if rows is None else rows) for spec in specs)

    def _rows_of(self, spec: TrainSpec, rows: float) -> float:
        tried: Mapping[str, Any] = self.setting("over", {}) if entry_of(self.algorithm).tunes else {}
        size = min(*tried.get("batch_size", [spec.batch_size]), rows)
        steps = min(each or math.inf for each in tried.get("steps", [spec.steps]))
        if spec.within_seconds or (steps < math.inf and self.setting("stragglers", 0.0)):
            steps = 1
        left_out = rows % size if spec.drop_last and 0 < rows < math.inf else 0
        return float(min(rows - left_out, steps * size)) if rows else 0.0

    def weaker_than(self, other: Terms, min_rows: int) -> list[str]:
        """The settings by which this course protects a site less than another one."""
        ours, theirs = self._levels(min_rows), other._levels(min_rows)
        weaker = [name for name, level in theirs.items() if ours.get(name, math.inf) < level]
        changed = {
            "course.name": self.algorithm != other.algorithm and not self._is_like(other),
            "course.private": any(self._kept(name) != other._kept(name) for name in ("private", "layers")),
            "data.person": other.data.person not in ("", self.data.person),
            "data.drop": not set(self.data.drop) >= set(other.data.drop),
            **{f"data.{name}": getattr(self.data, name) != getattr(other.data, name) for name in _NAMED_COLUMNS},
        }
        return [*weaker, *(name for name, differs in changed.items() if differs)]

    def _kept(self, name: str) -> object:
        """A setting that says which tensors stay at a site."""
        return msgspec.json.encode(self.tables["course"].get(name) or None)

    def _is_like(self, other: Terms) -> bool:
        """Whether another algorithm sends the same things to the same nodes."""
        entry = entry_of(self.algorithm)
        spread = entry.receivers != "usual" or entry.tunes
        return self.family == other.family and self.family in ("server", "gossip") and not spread

    def _levels(self, min_rows: int) -> dict[str, float]:
        """Numbers by the name of a setting. A higher number protects more."""
        levels: dict[str, float] = {
            "course.privacy": {"": 0, SECAGG: 1, HOOD: 1}.get(self.sums, 2),
            "privacy.mode": _NOISE[self.noise.mode],
            "partition.edges": -(1 + (self.partition.edges == "neighbours")) * self.partition.exchanges_sums,
            "topology.open": not self.is_open,
            "course.endless": not self.setting("endless", False),
            "course.evaluate": not self.sends_metrics,
            "metrics.pooled": ("plain", "masked", "").index(self.pooling),
            "course.coordinator": self.setting("coordinator", "fixed") == "fixed",
            "train.batch_size and train.steps": min(self.rows_behind(), min_rows),
        }
        if not self.noise.plain:
            levels |= {
                "privacy.epsilon": -self.epsilon,
                "privacy.delta": -self.noise.delta_of(self.seats),
                "privacy.adjacency": self.noise.sensitivity,
                "privacy.colluders": self.noise.coalition,
                "privacy.unit": not self.noise.per_example,
            }
        if self.noise.per_example and self.noise.noise_multiplier:  # each site has its own epsilon, from these
            levels["privacy.noise_multiplier"] = self.noise.noise_multiplier
            levels["course.rounds"] = -self.setting("rounds", 1)
            levels["privacy.participations"] = -(self.noise.participations or math.inf)
            for name in ("batch_size", "epochs", "steps"):
                levels[f"train.{name}"] = -max(getattr(each, name) for each in self.trains.different)
        if self.sums:
            levels |= {"topology.n": self.cohort - self.server_trains, "[nodes]": not self.inequality}
            levels |= {f"course.{name}": self.setting(name, 1.0) for name in ("fraction", "quorum")}
            secagg: Mapping[str, float] = self.setting("secagg", {})
            levels |= {f"course.secagg.{name}": secagg.get(name, 0) for name in ("adversaries", "colluders", "window")}
        if self.family == "tables":
            levels |= {f"course.{name}": not self.setting(name, False) for name in ("sites", "site_intercepts")}
            levels |= {"course.baseline": self.setting("baseline", "") != "common", "topology.family": not self.all_add}
            levels["course.min_rows"] = self.setting("min_rows", 0)
        if self.family == "vertical":
            names = ("min_rows", "key_bits", "rows_per_column", "columns_per_score")
            levels |= {f"course.{name}": self.setting(name, 0) for name in names}
            select: Mapping[str, float] = self.setting("select", {})
            levels |= {f"course.select.{name}": not select.get(name) for name in ("iv", "correlation")}
            levels["course.short_noise"] = not self.setting("short_noise", False)
            levels["course.send"] = not self.sends_bins
            epsilon = self.setting("column_epsilon", 0.0) or math.inf
            levels["course.column_epsilon"] = -epsilon if self.sends_bins else 0.0
            levels["course.label_epsilon"] = -(self.setting("label_epsilon", 0.0) or math.inf)
        return levels


def _as_trained(spec: TrainSpec) -> TrainSpec:
    """Training settings without those that do not change the result."""
    return replace(spec, tier="auto", checkpoint_seconds=0.0)
