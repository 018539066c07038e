"""The sites of a run that changes: their commands and scripts, and the facts that the run must keep."""

import asyncio
import math
import time
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import numpy as np

import p2pfl
from tests.node.kit import Log
from tests.peer_protocol.fuzz.model import MARKS

ROUND_SECONDS = 20
EDITS = ("accuracy first", "accuracy last", "no loss", "integer loss")
SITE = ContextVar("site", default=None)


@dataclass(eq=False)
class FleetSite:
    address: str  # empty if it only dials
    index: int  # the one that the run must give it
    peers: list
    folder: Path = field(repr=False)
    transport: object = field(repr=False)
    gone: tuple = ()
    edit: str = ""
    clock_error: int = 0
    means: int = 0  # that it was counted in
    node = group = task = log = None


class ClockedNetwork(p2pfl.MemoryNetwork):
    def start_time_ns(self):
        return time.time_ns()  # a seed would hide the wall clock


def site_clocks():
    """During the block, each site has a wall clock of its own."""
    true_ns = time.time_ns

    def time_ns():
        return true_ns() + (site.clock_error * 10**9 if (site := SITE.get()) else 0)

    return patch.multiple(time, time_ns=time_ns, time=lambda: time_ns() / 1e9)


class Fleet:
    def __init__(self, rng, folder):
        self.network = ClockedNetwork(seed=rng.getrandbits(32), latency_ms=rng.choice([2, 30, 80]))
        self.is_masked = rng.random() < 0.7
        self.has_names = rng.random() < 0.3
        self.folder = folder
        self.sites = {}  # all that there have been, by id
        self.running = []
        self.era = 1  # rises when rounds may be made again, so that they get other numbers
        self.models = {}  # by era and round
        self.pasts = {}  # for each model, those that have led to it, by round
        self.stops = 0
        self._has_edits = False  # whether any script has made other calls
        self.is_ending = False

    @property
    def size(self):
        return 1 + max(site.index for site in self.sites.values())

    def add(self, address, index, peers):
        transport = self.network.transport()
        site = FleetSite(address, index, list(peers), self.folder / str(len(self.sites)), transport)
        self.sites[transport.peer_id] = site
        return site

    def start(self, *sites):
        for site in sites:
            site.task = asyncio.create_task(self._host(site))
            self.running.append(site)

    async def stop(self, *sites, crashes=False):
        self.stops += 1
        for site in sites:
            self.running.remove(site)
            if crashes:
                self.network.kill(site.transport.peer_id)
            site.task.cancel()
        for site in sites:
            with suppress(asyncio.CancelledError, p2pfl.errors.LinkError):
                await site.task

    # -- the script --------------------------------------------------------------------------------------------------

    async def _host(self, site):
        SITE.set(site)
        self._has_edits |= site.edit not in ("", "integer loss")
        site.node = p2pfl.Node(transport=site.transport, listen=site.address or ())
        site.log = Log(site.node)
        options = {"peers": site.peers, "gone": site.gone, "folder": site.folder, "masked": self.is_masked}
        async with site.node, p2pfl.Group(site.node, may_be_left_out=True, **options) as site.group:
            size = self._checked_size(site, 0)
            model = {"marks": np.zeros(MARKS)}
            starts = {}
            async for round in site.group.rounds(model, 10**6):
                model["marks"][:] = starts.setdefault(round.number, model["marks"].copy())  # a lost mean comes again
                stops = self.stops
                await self._train(site, round, model)
                try:
                    await self._evaluate(site, round.number + 1000 * self.era)
                except p2pfl.SumLost:
                    assert self.stops > stops or not round.counted or self._has_edits, f"a sum is lost at {site}"
                except p2pfl.InvalidTree, p2pfl.TooFewMembers:
                    assert self._has_edits, f"a call is refused among equal scripts, at {site}"
                size = self._checked_size(site, size)
                if self.is_ending:
                    await site.group.finish()
            return tuple(model["marks"])

    async def _train(self, site, round, model):
        """A site trains the mark of its index, and its weight is one more than that index."""
        before = tuple(model["marks"])
        await asyncio.sleep(ROUND_SECONDS - site.index / 2)
        model["marks"][site.group.index] += self.era
        await round.average(1 + site.group.index)
        if round.counted:
            after = tuple(model["marks"])
            inside = self._contributors(site)
            weights = np.bincount(inside, 1 + inside, MARKS)
            assert np.allclose(after, before + self.era * weights / weights.sum()), (
                f"a wrong mean of {inside} at {site}"
            )
            assert self.models.setdefault((self.era, round.number), after) == after, f"a second model at {site}"
            past = self.pasts.get(before, {})
            assert not past or max(past) == round.number, f"a stale model at {site}"
            self.pasts[after] = past | {round.number + 1: after}
            site.means += 1

    async def _evaluate(self, site, base):
        """Losses are positive and accuracies negative, so a mean of both fits neither."""
        group = site.group
        loss = (int if site.edit == "integer loss" else float)(base + site.index)
        accuracy = -loss
        if site.edit == "no loss":
            return
        if site.edit == "accuracy first":
            self._check_metric(site, base, -await self._pooled(group, "accuracy", accuracy))
        self._check_metric(site, base, await self._pooled(group, "loss", loss))
        if site.edit == "accuracy last":
            self._check_metric(site, base, -await self._pooled(group, "accuracy", accuracy))

    async def _pooled(self, group, name, value):
        if self.has_names:
            return await group.average(value, weight=1, name=name)
        return (await group.average({name: value}, weight=1))[name]

    # -- the checks --------------------------------------------------------------------------------------------------

    def _checked_size(self, site, former):
        assert site.group.index == site.index, f"the index is {site.group.index} at {site}"
        assert max(former, site.index + 1) <= site.group.size <= self.size, f"the size is {site.group.size} at {site}"
        return site.group.size

    def _contributors(self, site):
        indexes = [self.sites[each].index for each in site.group.contributors]
        assert len(indexes) == len(set(indexes)), f"a share counts twice in {indexes}"
        return np.array(indexes)

    def _check_metric(self, site, base, mean):
        if site.group.counted:
            inside = self._contributors(site)
            assert math.isclose(mean, base + inside.mean(), abs_tol=1e-3), f"{mean} is a wrong mean of {inside}"
        else:
            assert mean >= 1000 if site.group.contributors else math.isnan(mean), f"{mean} is another call's, at {site}"

    def check_agreement(self):
        """All members have the run's size, and tell one past."""
        past = {}
        for site in self.running:
            assert site.group.size == self.size, f"the size is {site.group.size}, and not {self.size}, at {site}"
            for entry in site.group.history:
                facts = entry | {"counted": len(entry["counted"])}  # a site that moves changes its name
                assert past.setdefault(entry["step"], facts) == facts, f"{past[entry['step']]}, but {entry} at {site}"

    def check_exports(self):
        (last,) = {site.task.result() for site in self.running}
        for site in self.running:
            assert tuple(p2pfl.load_run(site.folder)["marks"].tolist()) == last
            for round, model in list(self.pasts[last].items())[4::5]:
                with suppress(p2pfl.ConfigError):  # a folder keeps only a few of every fifth model
                    assert tuple(p2pfl.load_run(site.folder, round=round)["marks"].tolist()) == model, (round, site)
