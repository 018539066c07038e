"""The rows of the table, and the least time that a round of each can take."""

from dataclasses import dataclass

from tests.benchmarks.lines.network import Lines
from tests.benchmarks.topology_cost import WITH_FLOWER, Job

PROGRAMS = {
    "peers": "peers, masked",
    "plain-peers": "peers, unmasked",
    "relayed": "peers, masked, through a relay",
    "star": "star, masked",
    "ring": "ring, unmasked",
    "flower": "Flower",
    "secagg": "Flower with SecAgg+",
}
WITH_SERVER = ("star", *WITH_FLOWER)
TRAINING_SECONDS = 1.0  # longer than TCP's timeout, so that links are idle between rounds as in a real run
_WEIGHT_BYTES = 4


@dataclass(frozen=True, slots=True)
class Row:
    """One program on one kind of lines."""

    program: str
    lines: Lines
    weights: int
    rounds: int
    """That are measured."""
    has_bbr: bool = True

    @property
    def job(self) -> Job:
        return Job(self.program, self.lines.sites, self.weights, 0, "float32", self.rounds)

    @property
    def label(self) -> str:
        loss = f", {100 * self.lines.loss:g} % loss" if self.lines.loss else ""
        return f"{PROGRAMS[self.program]}, {self.weights * _WEIGHT_BYTES / 1e6:g} MB{loss}"

    @property
    def congestion_control(self) -> str:
        """The hosts' default, as `ip route` takes it. p2pfl must ask for BBR by itself, while Flower is given it."""
        if not self.has_bbr:
            return "lock cubic"
        return "bbr" if self.program in WITH_FLOWER else "cubic"

    @property
    def limit_seconds(self) -> float:
        """The time of the bytes on the busiest line, and one round trip. Headers and loss do not count."""
        sites = self.lines.sites
        megabits = 8e-6 * _WEIGHT_BYTES * self.weights
        at_site = megabits / self.lines.mbps
        at_hub = megabits / self.lines.hub_mbps
        round_trip = self.lines.rtt_ms / 1000
        if self.program in WITH_SERVER:  # the download follows the upload
            return 2 * max(at_site, sites * at_hub) + round_trip
        if self.program == "ring":  # a model for each neighbour
            return 2 * at_site + round_trip
        models = 2 * (sites - 1)  # that all peers send in an all-reduce
        if self.program == "relayed":
            return max(models / sites * at_site, models * at_hub) + 2 * round_trip
        return models / sites * at_site + round_trip
