"""Gives the seats of a simulated world the rule on absences, which only hosts have otherwise."""

from dataclasses import dataclass, field, replace
from random import Random

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.journal.journal import Journal
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.register import id_of
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sums.absence_rule import AbsenceRule
from p2pfl.sums.absences.exchange import ConsentExchange, RunPlace
from p2pfl.sums.minimums import SiteMinimums
from tests.rounds.election.peers import peers


class _Opener:
    """The first role of a seat. It opens the exchange before the others begin."""

    accompanies = True

    def __init__(self, rule, roles):
        self._rule = rule
        self._consensus = next((role for role in roles if isinstance(role, ConsensusDriver)), None)

    def _leader(self):
        if self._consensus is None:
            return id_of(0)
        return self._consensus.leadership and id_of(self._consensus.leadership.seat)

    async def run(self, node):
        place = RunPlace(lambda: [peer for peer in node.peers if peer.seat is not None], self._leader, None, "state")
        ConsentExchange(node, self._rule, place).open()


@dataclass
class Rules:
    """`consenting`: the seats whose policies consent; `floors`: the minimums of all seats."""

    consenting: set[int] = field(default_factory=set)
    floors: SiteMinimums = field(default_factory=SiteMinimums)
    by_seat: dict[int, AbsenceRule] = field(default_factory=dict)

    def roles(self, make_roles, seat, device, journal):
        """`make_roles`: see `Setup.roles`."""
        signer = SimulatedSigner(id_of(seat))
        consents, is_strict = seat in self.consenting, self.floors.needs_all_sites
        rule = self.by_seat[seat] = AbsenceRule(signer, "run", "", journal, consents=consents, is_strict=is_strict)
        roles = make_roles(seat, device, journal=journal, floors=replace(self.floors, absences=rule))
        return _Opener(rule, roles), *roles

    def leave_out(self, world, seat, at):
        """Do what `p2pfl leave-out` does at these seats."""
        for each in at:
            self.by_seat[each].leave_out([id_of(seat)])
            world.seats[each].node.notify_change()


def ruled(rules=None, **settings):
    """`peers`, with a disk and the rule in each seat."""
    rules = rules or Rules()
    course = peers(**settings)
    world, make_roles = course.world, course.world.make_roles
    world.disks = {seat: SimulatedDisk(Random(seat)) for seat in range(world.n)}
    world.make_roles = lambda seat, device: rules.roles(make_roles, seat, device, Journal(world.disks[seat], "run"))
    return course
