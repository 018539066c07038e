"""On a star, consents reach all sites through the server, which plans by what each site has."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

from p2pfl import MemoryNetwork, Node
from p2pfl.sums.absence_rule import AbsenceRule
from p2pfl.sums.absences.exchange import ConsentExchange, RunPlace
from p2pfl.sums.absences.left_out import OWN, store_left_out
from p2pfl.sums.absences.notices import NewcomerWaits, SiteAwaited, SiteWait

SITES = ("north", "east", "south", "west")


class Heard:
    def __init__(self):
        self.events = []
        self.push = self.events.append

    def finish(self):
        pass


class Star:
    def __init__(self, home, stack):
        self.home, self.stack, self.network = home, stack, MemoryNetwork()
        self.nodes, self.exchanges, self.events = {}, {}, {}

    async def start(self, name, *, consents=False):
        where = {"listen": name} if name == "server" else {"peers": ["server"]}
        node = self.nodes[name] = Node(transport=self.network.transport(), name=name, **where)
        self.events[name] = Heard()
        node.observe(self.events[name])
        await self.stack.enter_async_context(node)
        rule = AbsenceRule(node.transport.signer, "id", "first", None, consents=consents)
        place = RunPlace(lambda: node.peers, lambda: self.nodes["server"].id, self.home / name, "my state")
        self.exchanges[name] = ConsentExchange(node, rule, place)
        self.exchanges[name].open()

    def ids(self, *names):
        return {self.nodes[name].id for name in names}

    def plan(self, *names):
        return self.exchanges["server"].plan(self.ids(*names))

    def told(self, name, kind):
        return [str(event) for event in self.events[name].events if isinstance(event, kind)]


@asynccontextmanager
async def founded(home, consenting=()):
    async with AsyncExitStack() as stack:
        star = Star(home, stack)
        for name in ("server", *SITES):
            await star.start(name, consents=name in consenting)
        await asyncio.sleep(1)
        for exchange in star.exchanges.values():
            await exchange.rule.note_list(star.ids(*SITES))
        yield star


async def test_a_consent_reaches_all_sites(tmp_path):
    async with founded(tmp_path, ["west"]) as star:
        assert star.plan("north", "east", "south").members == star.ids("north", "east", "south")
        assert star.exchanges["north"].rule.objection(star.ids("north", "east", "south")) is None
        assert not star.plan("north", "east", "west").members
        assert star.exchanges["server"].needs_whole_list(star.ids(*SITES))
        assert star.exchanges["west"].rule.consents.is_passed_on
    async with founded(tmp_path, SITES) as star:
        assert not star.exchanges["server"].needs_whole_list(star.ids(*SITES))


async def test_all_sites_name_the_missing_one_and_go_on_once_each_has_left_it_out(tmp_path):
    async with founded(tmp_path) as star:
        server, (west,) = star.exchanges["server"], star.ids("west")
        await star.nodes["west"].stop()
        server.announce(star.plan("north", "east", "south"), "round 12")
        await asyncio.sleep(5)
        assert star.told("east", SiteAwaited) == [
            "round 12 waits for west, since a sum without it would show its data. Start it again, or run at east, "
            "north and south: p2pfl leave-out 'my state' west"
        ]
        store_left_out(tmp_path / "server", west)  # a server cannot do that for the sites
        for name in ("north", "east", "south"):
            assert not star.plan("north", "east", "south").members
            store_left_out(tmp_path / name, west)
            await asyncio.sleep(3)
        assert star.plan("north", "east", "south").members
        server.announce(None)
        await asyncio.sleep(1)
        assert star.exchanges["east"].awaited is None


async def test_a_newcomer_is_told_to_consent_and_then_adds(tmp_path):
    async with founded(tmp_path) as star:
        await star.start("late")
        await asyncio.sleep(1)
        star.exchanges["server"].announce(plan := star.plan(*SITES, "late"))
        assert plan.members == star.ids(*SITES)
        await asyncio.sleep(1)
        assert len(star.told("late", NewcomerWaits)) == 1 and not star.told("north", NewcomerWaits)
        store_left_out(tmp_path / "late", OWN)
        await asyncio.sleep(3)
        assert star.plan(*SITES, "late").members == star.ids(*SITES, "late")


def test_the_name_of_a_site_stays_text_in_the_command():
    words = SiteWait("round 1", {"abc": "--run x; rm\x1b[2J", "../x": "other"}, ("north",)).safe().words("state")
    assert words.endswith("p2pfl leave-out state -- '--run x; rm'") and "other" not in words
