"""Runs one seed of changes, as an operator makes them. After each, the run goes on, or names a cure that works."""

import ast
import asyncio
import itertools
import random
import re
import shutil

from p2pfl.node.events import ClockWrong
from tests.peer_protocol.fuzz.fleet import EDITS, ROUND_SECONDS, Fleet, site_clocks
from tests.peer_protocol.fuzz.trial import ACCUSATIONS, STANDSTILL_ROUNDS, STANDSTILL_SECONDS

CHANGES = (
    "join", "leave", "move", "replace", "edit_lists", "edit_scripts", "restore_one", "restore_most", "wrong_clock",
    "lose_most", "dwindle", "restart_all",
)  # fmt: skip
STANDSTILL = STANDSTILL_SECONDS + STANDSTILL_ROUNDS * ROUND_SECONDS
DAY = 86_400


def changes_of(seed):
    return random.Random(f"changes {seed}").choices(CHANGES, k=3)


class ChangeTrial:
    def __init__(self, seed, folder):
        self.rng = random.Random(seed)
        self.fleet = Fleet(self.rng, folder)
        self.addresses = (f"memory:host{number}" for number in itertools.count())
        self.listed = list(itertools.islice(self.addresses, self.rng.choice([3, 4, 4, 5, 6])))  # the latest list
        self.rng.shuffle(self.listed)
        self.departed = {}  # the index that a new host inherits, by address
        self.free = set()  # the indexes of the hosts that were declared gone
        self.backups = {}
        self.story = [f"{self.listed}, masked={self.fleet.is_masked}, names={self.fleet.has_names}"]

    async def run(self, changes):
        fleet = self.fleet
        try:
            fleet.start(*(fleet.add(address, index, self.listed) for index, address in enumerate(self.listed)))
            await self.goes_on()
            for change in changes:
                await asyncio.sleep(self.rng.uniform(0, ROUND_SECONDS))
                self.story.append(change)
                await getattr(self, change)()
                await self.goes_on(2)
            fleet.is_ending = True
            assert await self.within(lambda site: site.task.done()), f"no end: {self.waits()}"
            fleet.check_exports()
        except BaseException as error:
            error.add_note("\n".join(self.story))
            raise
        finally:
            await fleet.stop(*(site for site in fleet.running if not site.task.done()))

    async def within(self, condition):
        """Whether the condition comes to hold at all running sites. Raises their errors."""
        for _ in range(STANDSTILL // 2):
            await asyncio.sleep(2)
            for site in self.fleet.running:
                assert not site.task.done() or (site.task.result() and self.fleet.is_ending), f"{site} has ended"
            if all(map(condition, self.fleet.running)):
                return True
        return False

    async def advances(self, rounds):
        goals = {site: site.means + rounds for site in self.fleet.running}
        return await self.within(lambda site: site.means >= goals[site])

    async def goes_on(self, rounds=1):
        if not await self.advances(rounds):
            outdated = [site for site in self.fleet.running if set(site.peers) != set(self.present)]
            assert outdated and "all present hosts in peers" in str(self.waits()), f"no cure: {self.waits()}"
            await self.restart(*outdated, peers=self.present, gone=())
            assert await self.advances(rounds), f"new lists are no cure: {self.waits()}"
        self.fleet.check_agreement()
        for site in self.fleet.running:
            assert not site.log.of(ACCUSATIONS), site.log.of(ACCUSATIONS)

    def waits(self):
        return {site.address: [what for what, _ in site.node.waits()] for site in self.fleet.running}

    # -- what an operator can do -------------------------------------------------------------------------------------

    @property
    def listening(self):
        return [site for site in self.fleet.running if site.address]

    @property
    def present(self):
        return [site.address for site in self.listening]

    def some(self):
        return self.rng.sample(self.fleet.running, self.rng.choice([1, 1, 2, len(self.fleet.running)]))

    def start(self, *sites):
        self.story += [f"  start {site}" for site in sites]
        self.fleet.start(*sites)

    async def stop(self, *sites):
        crashes = self.rng.random() < 0.5
        pause = self.rng.choice([0, 1, 5, 2 * ROUND_SECONDS])
        self.story.append(f"  stop {[site.address for site in sites]}, {crashes=}, {pause=}")
        await self.fleet.stop(*sites, crashes=crashes)
        await asyncio.sleep(pause)

    async def restart(self, *sites, **edits):
        await self.stop(*sites)
        for site in sites:
            vars(site).update(edits)
        self.start(*sites)

    async def depart(self, *sites):
        await self.stop(*sites)
        self.departed |= {site.address: site.index for site in sites}

    def due_index(self, address, peers):
        """The index of a new host, by the table in the reference."""
        if address in self.departed:
            return self.departed[address]
        unlisted = {index for other, index in self.departed.items() if address in peers and other not in peers}
        if unlisted and len(peers) == self.fleet.size and peers.index(address) in unlisted:
            return peers.index(address)
        return min(self.free | unlisted, default=self.fleet.size)

    async def add(self, address):
        if address and address not in self.listed:
            self.listed.insert(self.rng.randint(0, len(self.listed)), address)
        peers = self.rng.choice([self.listed, self.listed, self.present[:1]])
        index = self.due_index(address, peers)
        self.free.discard(index)
        self.departed = {other: each for other, each in self.departed.items() if each != index}
        self.start(self.fleet.add(address, index, peers))
        assert await self.within(lambda site: site.group is not None), f"no admission: {self.waits()}"

    async def have_spare(self):
        if len(self.listening) == 3:
            await self.add(next(self.addresses))
            await self.goes_on()

    async def back_up(self, *sites):
        await self.stop(*sites)
        for site in sites:
            self.backups[site] = shutil.copytree(site.folder, f"{site.folder}-{len(self.story)}")
        self.start(*sites)

    def restore(self, *sites):
        for site in sites:
            shutil.rmtree(site.folder)
            shutil.copytree(self.backups[site], site.folder)
        self.start(*sites)

    async def declare_gone(self):
        """Unless the run goes on, pass the value that the survivors advise. If they differ, give them one list too."""
        if await self.advances(2):  # one mean may have been under way
            return
        advice = [re.search(r"gone=(\[.*?\])", " ".join(each)) for each in self.waits().values()]
        assert all(advice), f"no cure: {self.waits()}"
        gone = {host for each in advice for host in ast.literal_eval(each[1])}
        if len({each[1] for each in advice}) > 1 or self.rng.random() < 0.5 or "in peers" in advice[0].string:
            gone |= set(self.listed) - set(self.present)
            for site in self.fleet.running:
                site.peers = self.listed + sorted(host for host in gone - set(self.listed) if ":" in host)
        self.free |= {index for address, index in self.departed.items() if address in gone}
        self.backups.clear()  # they belong to the run of the lost hosts
        await self.restart(*self.fleet.running, gone=tuple(sorted(gone)))
        self.fleet.era += 1
        while len(self.listening) < 3:
            await self.add(self.rng.choice([*self.departed, next(self.addresses)]))

    # -- the changes -------------------------------------------------------------------------------------------------

    async def join(self):
        only_dials = self.listening == self.fleet.running and self.rng.random() < 0.3  # two such could not link
        await self.add("" if only_dials else self.rng.choice([*self.departed, next(self.addresses)]))

    async def leave(self):
        await self.have_spare()
        await self.depart(self.rng.choice(self.listening))

    async def move(self):
        site = self.rng.choice(self.listening)
        self.listed[self.listed.index(site.address)] = address = next(self.addresses)
        await self.restart(site, address=address, peers=self.rng.choice([site.peers, list(self.listed)]), gone=())

    async def replace(self):
        site = self.rng.choice(self.listening)
        await self.depart(site)
        await self.add(site.address)

    async def edit_lists(self):
        self.listed = self.present
        for site in self.some():
            await self.restart(site, peers=self.rng.sample(self.listed, len(self.listed)), gone=())
            await self.goes_on()

    async def edit_scripts(self):
        edit = self.rng.choice(EDITS)
        for site in self.some():
            await self.restart(site, edit=edit)
            await self.goes_on()

    async def restart_all(self):
        await self.back_up(*self.fleet.running)

    async def restore_one(self):
        """The backup may be from before other changes."""
        site = self.rng.choice(self.fleet.running)
        if site not in self.backups:
            await self.back_up(site)
            await self.goes_on()
        await self.stop(site)
        self.restore(site)

    async def restore_most(self):
        """One site keeps rounds that the others make again. It returns before or after they have overtaken it."""
        await self.have_spare()
        ahead, *others = self.rng.sample(self.fleet.running, len(self.fleet.running))
        await self.back_up(ahead, *others)
        await self.goes_on(4)
        await self.stop(ahead, *others)
        self.fleet.era += 1
        self.restore(*others)
        await self.goes_on(self.rng.choice([1, 5]))
        self.start(ahead)

    async def wrong_clock(self):
        site = self.rng.choice(self.fleet.running)
        await self.restart(site, clock_error=self.rng.choice([-3 * DAY, -DAY // 2, DAY // 2, 3 * DAY]))
        if abs(site.clock_error) < DAY:  # a wrong time zone does no harm
            await self.goes_on()
        else:
            await asyncio.sleep(3 * ROUND_SECONDS)
        is_refused = site.clock_error > DAY
        site.clock_error = 0
        if is_refused:
            assert any("start it anew" in str(told) for each in self.fleet.running for told in each.log.of(ClockWrong))
            await self.restart(site)

    async def lose_most(self):
        await self.depart(*self.rng.sample(self.listening, (len(self.fleet.running) + 1) // 2))
        await self.declare_gone()

    async def dwindle(self):
        """Hosts die one by one, and lose their votes. They return when two of the last three are lost."""
        early = self.rng.sample(self.listening, len(self.listening) - 3)
        for site in early:
            await self.stop(site)
            await self.goes_on()
        await self.depart(*self.rng.sample(self.listening, 2))
        self.start(*early)
        await self.declare_gone()


async def try_changes(seed, folder):
    with site_clocks():
        await ChangeTrial(seed, folder).run(changes_of(seed))
