"""Runs one seed: starts the members, inflicts faults, demands progress, and has the record checked."""

import asyncio
import math
import random
from unittest.mock import patch

import p2pfl
from p2pfl.consensus.objections import LeaderRefused, StateDiffers
from p2pfl.node.events import Note
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.events import SliceWrong
from tests.node.kit import Log
from tests.peer_protocol.fuzz.attendance import Attendance
from tests.peer_protocol.fuzz.contents import check_contents
from tests.peer_protocol.fuzz.notices import check_closing_counts, check_misses
from tests.peer_protocol.fuzz.plan import Plan
from tests.peer_protocol.fuzz.record import Fault, Process, Record, now
from tests.peer_protocol.fuzz.script import Orders, Script
from tests.peer_protocol.members import Hosts

ACCUSATIONS = (p2pfl.PeerMisbehaved, LeaderRefused, StateDiffers, SliceWrong)
FAULTS = (
    "kill", "kill leader", "half-open", "restart all", "partition", "cancel", "leave", "lose folder", "lose sum", "gone"
)  # fmt: skip
STANDSTILL_SECONDS = 290
STANDSTILL_ROUNDS = 6  # a member may end a round, wait for the next, have no weight in it, and hear of a mean late


class RecordedHosts(Hosts):
    def __init__(self, plan, record, folder, seed):
        super().__init__(plan.count, folder, plan.latency, seed=seed, masked=plan.is_masked, patience=plan.patience)
        if plan.mbps < math.inf:
            self.network = p2pfl.MemoryNetwork(latency_ms=1000 * plan.latency, bandwidth_mbps=plan.mbps, seed=seed)
        self.record = record

    def node(self, number):
        node = super().node(number)
        self.record.processes[node] = Process(number, Log(node), now())
        return node


class Trial:
    def __init__(self, seed, folder):
        self.rng = random.Random(seed)
        self.plan = Plan(self.rng)
        self.record = Record()
        self.orders = Orders()
        self.hosts = RecordedHosts(self.plan, self.record, folder, seed)
        self.everybody = list(range(self.plan.count))
        self.have_left = set()
        self.standstill = STANDSTILL_SECONDS + STANDSTILL_ROUNDS * self.plan.longest_round

    async def run(self):
        sliced_from = 1 if self.plan.is_sliced else slicing.SLICED_FROM
        with patch.object(slicing, "SLICED_FROM", sliced_from), self.record.watching_steps():
            try:
                await self.begin()
                for _ in range(self.plan.episodes):
                    await self.episode()
                await self.end()
                self.check_record()
            except BaseException as error:
                error.add_note(f"{vars(self.plan)}, {self.record.faults}")
                raise
            finally:
                for member in list(self.hosts.tasks):
                    await self.hosts.kill(member)

    async def begin(self):
        latecomer = self.plan.latecomer
        founders = [member for member in self.everybody if member != latecomer]
        # Without patience, the first result waits for all listed hosts, so the founders do not list the latecomer yet.
        listed = self.everybody if self.plan.patience else founders
        for member in founders:
            self.start(member, peers=[self.hosts.addresses[each] for each in listed])
        if latecomer is not None and self.plan.patience == math.inf:
            await asyncio.sleep(100)  # the founders wait for it
        else:
            await self.goes_on(founders)
        if latecomer is not None:
            self.record.faults.append(Fault("late start", latecomer, 0, now()))
            self.start(latecomer)
            await self.goes_on(self.everybody)

    async def end(self):
        self.orders.impatient.clear()
        await self.goes_on(self.everybody)
        while len(self.record.means) < self.plan.least_rounds:
            await self.goes_on(self.everybody)
        self.orders.last_mean = len(self.record.means) + 2
        first, *others = outcomes = await self.hosts.outcomes(2 * self.standstill)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome
        assert others == [first] * len(others), "the members end with different models"

    def check_record(self):
        assert not self.hosts.told(ACCUSATIONS), self.hosts.told(ACCUSATIONS)
        check_contents(self.plan, self.record)
        for member in self.everybody:
            reasons = Attendance(self.plan, self.record, member).check()
            for process in self.record.processes_of(member):
                check_misses(self.plan, self.record, process, reasons)
        check_closing_counts(self.plan, self.record)

    # -- the members -------------------------------------------------------------------------------------------------

    def start(self, member, **options):
        self.orders.leaving.discard(member)
        options["may_be_left_out"] = True
        if member == self.plan.strict:  # a cohort does not count the member that reads the sum
            options["policy"] = p2pfl.Policy(min_cohort=self.plan.strict_size - 1)
        task = self.hosts.start(member, lambda group, _: Script(self, group, member).run(), **options)
        task.add_done_callback(lambda _: self.record.changed.set())

    async def kill(self, member, *, silently=False):
        self.hosts.network.kill(self.hosts.identities[member].peer_id, silently=silently)
        await self.hosts.kill(member)

    def process(self, member):
        return self.record.processes_of(member)[-1]

    def check_alive(self):
        for member, task in list(self.hosts.tasks.items()):
            if task.done():
                task.result()
            if task.done() and member not in self.orders.leaving:  # alone, it takes the run that it left for finished
                assert member in self.have_left and self.hosts.told(Note), f"member {member} has ended"
                self.start(member)
        assert not self.hosts.told(ACCUSATIONS), self.hosts.told(ACCUSATIONS)

    async def until(self, condition):
        """Wait for a condition on the record."""
        try:
            async with asyncio.timeout(self.standstill):
                self.check_alive()
                while not condition():
                    self.record.changed.clear()
                    await self.record.changed.wait()
                    self.check_alive()
        except TimeoutError:
            waits = {member: self.hosts.nodes[member].waits() for member in self.hosts.tasks}
            raise AssertionError(f"the group stands still: {self.record.counted}, {waits}") from None

    async def goes_on(self, members):
        """Wait until each of these members has been in a new mean, if its policy allows that."""
        counted = self.record.counted
        reached = len(self.record.means)
        await self.until(lambda: all(counted.get(member, -1) >= reached for member in self.plan.willing(members)))

    # -- the faults --------------------------------------------------------------------------------------------------

    async def episode(self):
        """One fault, and its end. If all were healthy before it, a majority of three or more must go on meanwhile."""
        kind = self.rng.choice(FAULTS)
        if kind == "gone" and any(fault.kind == "gone" for fault in self.record.faults):
            kind = "kill"  # a folder ignores `gone` for addresses that it has declared gone before
        loses_folders = kind in (
            "lose folder",
            "gone",
        )  # on top of another fault, that could take the majority for good
        is_whole = loses_folders or self.rng.random() < 0.5
        if is_whole and self.record.faults:
            await self.goes_on(self.everybody)
        await self.await_moment(kind)
        victims = self.victims_of(kind)
        self.check_alive()
        if kind == "cancel":
            self.orders.impatient.update(victims)
            return
        faults = [Fault(kind, victim, now()) for victim in victims]
        self.record.faults += faults
        await self.inflict(kind, victims)
        rest = [member for member in self.everybody if member not in victims]
        if is_whole and self.can_go_on(kind, rest) and self.rng.random() < 0.6:
            await self.goes_on(rest)
        await asyncio.sleep(self.rng.choice([0, 0.5, 1, 1, 3, 7, 40 if self.plan.patience else 7]))
        if kind == "gone":
            await self.declare_gone(victims, rest)
        for fault in faults:
            await self.bring_back(fault)
        if loses_folders:
            await self.goes_on(self.everybody)

    async def await_moment(self, kind):
        """In long rounds, chance alone would never hit a sum."""
        record = self.record
        attempts, reveals = record.attempts, record.reveals
        if kind == "lose sum" and self.plan.is_masked:
            await self.until(lambda: record.reveals > reveals)
        elif self.plan.seconds > 1 and self.rng.random() < 0.5:
            await self.until(lambda: record.attempts > attempts)
            await asyncio.sleep(self.rng.uniform(0, 16 * self.plan.latency))
        else:
            await asyncio.sleep(self.rng.uniform(0, 1.5 * self.plan.seconds))
        if kind == "gone":  # a step that only the lost hosts know would be made again
            await self.until(lambda: all(len(record.steps) in self.process(each).learnt for each in self.everybody))

    def victims_of(self, kind):
        count = self.plan.count
        shuffled = self.rng.sample(self.everybody, count)
        leaders = [member for member, group in self.hosts.groups.items() if group.is_leader]
        match kind:
            case "restart all":
                return self.everybody
            case "kill leader" if leaders:
                return leaders[:1]
            case "lose folder":
                return shuffled[:1]
            case "lose sum":
                return [member for member in shuffled if member not in leaders][: count // 2]
            case "gone":
                return shuffled[: math.ceil(count / 2)]
        return shuffled[: self.rng.choice([1, 1, 1, 2, count // 2])]

    def can_go_on(self, kind, rest):
        has_majority = kind == "leave" or 2 * len(rest) > self.plan.count
        return has_majority and self.plan.are_enough(rest) and self.plan.patience < math.inf

    async def inflict(self, kind, victims):
        if kind == "partition":
            apart = {self.hosts.identities[member].peer_id for member in victims}
            self.hosts.network.split(lambda peer_id: peer_id in apart)
        elif kind == "leave":
            self.orders.leaving.update(victims)
            self.have_left.update(victims)
            await self.until(lambda: any(self.process(member).left <= now() for member in victims))
            await asyncio.wait([self.hosts.tasks[member] for member in victims], timeout=20)
        else:
            for member in victims:
                is_power_cut = kind == "restart all" and self.rng.random() < 0.3
                await self.kill(member, silently=kind == "half-open" or is_power_cut)

    async def declare_gone(self, victims, survivors):
        for member in survivors:
            self.record.faults.append(Fault("restart all", member, now(), now()))
            await self.kill(member)
        for member in survivors:
            self.start(member, gone=[self.hosts.addresses[victim] for victim in victims])
        await asyncio.sleep(3)

    async def bring_back(self, fault):
        member = fault.victim
        fault.ended = now()
        if fault.kind == "partition":
            self.hosts.network.split(None)
            return
        if member in self.hosts.tasks:
            self.check_alive()
            await self.kill(member)
        if fault.kind in ("lose folder", "gone"):
            folder = self.hosts.folder / str(member)
            folder.rename(folder.with_name(f"lost-{member}-{len(self.record.faults)}"))
        self.start(member)
        await asyncio.sleep(self.rng.choice([0, 0, 0.5, 3]))


async def try_seed(seed, folder):
    await Trial(seed, folder).run()
