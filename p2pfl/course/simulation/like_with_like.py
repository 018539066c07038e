"""Makes the courses of a sweep comparable, and says in what they still differ."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from p2pfl.course.build import prepare
from p2pfl.course.building.seats import build_topology, training_seats
from p2pfl.course.config import Config
from p2pfl.course.simulation.arguments import AlgorithmChoice, Course, config_from, rounds_for, sized
from p2pfl.course.simulation.run import Outcome
from p2pfl.errors import ConfigError

__all__ = ["Contender", "made_alike", "unlike_courses", "unlike_work"]

Changes = dict[str, Any]

_MAX_SERVERS = 32  # nodes without data that a course may need, such as those of a hierarchy
_SAME_WORK = 1.1  # the largest ratio of two amounts of training that count as equal


@dataclass(frozen=True, slots=True)
class Contender:
    """One algorithm of a sweep, with the other arguments of the sweep."""

    course: Course
    algorithm: AlgorithmChoice | None
    model: str | None
    data: Any
    settings: Mapping[str, Any]
    """Those of the user. A sweep changes none but `topology.n`, which also counts the nodes without data."""

    def config(self, changes: Changes) -> Config[Any]:
        """Its course with these changes. Raises ConfigError."""
        settings = {**rounds_for(self.course, self.algorithm), **self.settings, **changes}
        return sized(config_from(self.course, self.algorithm, self.model, settings), self.course, settings, self.data)

    def by_seed(self, changes: Changes, seeds: Iterable[int]) -> list[Config[Any]]:
        """Its course with these changes, for each seed. Raises ConfigError."""
        return [self.config(changes | {"seed": seed}) for seed in seeds]

    def takes(self, changes: Changes) -> bool:
        """Whether it runs with these changes. Some conflicts show only when the course is built."""
        if not self.settings.keys().isdisjoint(changes.keys() - {"topology.n"}):
            return False
        try:
            prepare(self.config(changes), data=self.data)
        except ConfigError:
            return False
        return True


def made_alike(contenders: Mapping[str, Contender]) -> dict[str, Changes]:
    """The changes, by label, with which all courses divide the data alike and have a metric in common.

    Raises ConfigError for a course that cannot work.
    """
    configs = {label: contender.config({}) for label, contender in contenders.items()}
    if len(contenders) == 1:
        return {label: {} for label in contenders}
    sites = max(len(config.data.files) or _sites(config) for config in configs.values())
    changes = {label: _for_sites(contender, sites) for label, contender in contenders.items()}
    evaluators = {label: config.shape.settings.evaluate for label, config in configs.items()}
    if not any(each in ("clients", "both") for each in evaluators.values()):
        return changes
    for label, contender in contenders.items():
        with_clients = changes[label] | {"course.evaluate": "both"}
        if evaluators[label] in ("server", "test") and contender.takes(with_clients):
            changes[label] = with_clients
    if any(config.partition.consistent or config.partition.holdout for config in configs.values()):
        return changes
    # Clients would evaluate on the rows that they have trained on, which favours personal models.
    dealt = {label: own | {"partition.consistent": True} for label, own in changes.items()}
    return dealt if all(contender.takes(dealt[label]) for label, contender in contenders.items()) else changes


def _for_sites(contender: Contender, sites: int) -> Changes:
    """The changes that give a course so many sites with data; none if it has them, or cannot have them."""
    config = contender.config({})
    if _sites(config) == sites:
        return {}
    candidates: list[Changes] = [{"course.server_trains": True}]
    has_data_by_seat = config.partition.scheme == "own" and not config.data.files
    if not (has_data_by_seat or config.nodes or config.attack.name):  # more nodes move the sites to other seats
        candidates += [{"topology.n": sites + servers} for servers in range(_MAX_SERVERS + 1)]
    for changes in candidates:
        with suppress(ConfigError):
            if _sites(contender.config(changes)) == sites and contender.takes(changes):
                return changes
    return {}


def _sites(config: Config[Any]) -> int:
    return len(training_seats(config, build_topology(config).union))


def unlike_courses(configs: Mapping[str, Config[Any]], changes: Mapping[str, Changes]) -> Iterator[str]:
    """Notes on what `made_alike` has changed, and on what still differs between these courses."""
    changed: dict[str, list[str]] = {}
    for label, own in changes.items():
        for name, value in own.items():
            changed.setdefault(f"{name} = {str(value).lower()}", []).append(label)
    for setting, labels in changed.items():
        yield f"to compare like with like, the sweep sets {setting} for {', '.join(labels)}"
    sites = {label: _sites(config) for label, config in configs.items()}
    if len({*sites.values()}) > 1:
        yield f"the courses have different numbers of sites with data ({_by_label(sites)}), so their rows differ"
    rounds = {label: config.course.rounds for label, config in configs.items() if config.shape.kind.measures_rounds}
    if len({*rounds.values()}) > 1:
        yield f"the courses have different numbers of rounds ({_by_label(rounds)}); give rounds to the sweep"
    peers = [label for label, config in configs.items() if config.shape.flow == "peers"]
    if 0 < len(peers) < len(configs):
        yield f"the metrics of {', '.join(peers)} are means over the peers' own models; a server tests one global model"


def unlike_work(outcomes: Mapping[str, Mapping[int, Outcome]]) -> Iterator[str]:
    """A note if a round of some algorithms takes more training than that of others."""
    work = {}
    for label, runs in outcomes.items():
        counted = [each.train_flops / len(each.rounds) for each in runs.values() if each.train_flops and each.rounds]
        if counted:
            work[label] = fmean(counted)
    if work and max(work.values()) > _SAME_WORK * min(work.values()):
        ratios = {label: f"{each / min(work.values()):.1f}" for label, each in work.items()}
        yield f"a round takes different amounts of training (relative to the least: {_by_label(ratios)})"


def _by_label(values: Mapping[str, object]) -> str:
    return ", ".join(f"{label} {value}" for label, value in values.items())
