"""The record of a simulated script, and the layout of its run folder. Needs no torch.

rehearsal.json          a `Rehearsal`
site-0/state/           the folder of a member, as on a host
alone/site-0/state/     the same for each baseline
"""

from typing import Literal

import msgspec

from p2pfl.peer_protocol.status.pooled import PooledNumber

__all__ = ["REHEARSAL", "Baseline", "Rehearsal", "RestartCheck", "SimulatedSite"]

REHEARSAL = "rehearsal.json"


class SimulatedSite(msgspec.Struct, frozen=True):
    """One member's part in a simulated run."""

    name: str
    """Its name, such as site-0, which is also that of its folder."""
    sent_bytes: int
    """All that it has sent to the others, with votes and masks."""
    training_seconds: float
    """The virtual time in which it has trained."""
    counted: int
    """The number of the means of models that have its update."""
    restarts: int
    """The number of times that its script has started again after an outage."""
    has_ended: bool
    """Whether its script has come to its end."""


class Baseline(msgspec.Struct, frozen=True):
    """The same script without a group."""

    name: Literal["alone", "pooled"]
    """With "alone", each site trains by itself. With "pooled", one site has all data."""
    history: list[PooledNumber]
    """As `Group.history`. The numbers of the sites alone are added or averaged as the script's calls would do."""
    rows: str
    """A sentence on the model and the rows that its numbers were measured on."""
    refusal: str = ""
    """A sentence on why the baseline is not shown. Its history is empty then."""


class RestartCheck(msgspec.Struct, frozen=True):
    """Says whether killed and restarted sites train the models of an unbroken run."""

    verdict: Literal["agrees", "differs", "stops", "unknown"]
    """With "stops", a restarted site has failed. With "unknown", the runs could not be compared."""
    sentence: str
    """The finding, and what to do about it."""
    loop: int | None = None
    """With "differs": the call of `group.rounds` in which the models part, counted from 1 over the whole script."""
    round: int | None = None
    """With "differs": the round of that loop, from 1."""


class Rehearsal(msgspec.Struct, frozen=True):
    """The summary of a simulated script."""

    script: str
    """The path of the script, or the name of the function."""
    seed: int
    """The seed that repeats the run."""
    virtual_seconds: float
    """The time that the run would take."""
    means: int
    """The number of the means of models."""
    sites: list[SimulatedSite]
    """The members, by their index."""
    history: list[PooledNumber]
    """As `Group.history`, with the rounds that single members have missed. Of several runs, it is the last one's."""
    rows: str
    """A sentence on the model and the rows that the history was measured on."""
    baselines: list[Baseline]
    """Empty unless they were asked for."""
    member: str
    """The folder of a member with the last model, within the run's folder; empty if no member has joined a run."""
    has_ended: bool
    """False after an error or Ctrl-C."""
    notes: list[str] = []
    """Sentences on what may make the results misleading."""
    course: str = ""
    """The algorithm and the topology, unless the members were peers."""
    coordinator_bytes: int = 0
    """All that the nodes without a script have sent."""
    costs: dict[int, tuple[float, int]] = {}
    """By the rounds of the last loop, from 1: the virtual time and the bytes of all nodes up to their last results."""
    server_restarts: dict[str, int] = {}
    """The number of restarts after outages, by the name of each node without a script."""
    of_own_models: list[str] = []
    """The names of the numbers that were pooled within rounds of gossip, where each site has its own model."""
    failure: str = ""
    """The error that has ended the simulation, if any."""
    restart_check: RestartCheck | None = None
    """None unless it was asked for."""

    @property
    def sent_bytes(self) -> int:
        return self.coordinator_bytes + sum(site.sent_bytes for site in self.sites)
