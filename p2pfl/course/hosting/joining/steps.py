"""The steps by which a site joins a course: Offered, Accepted, Seated, Ready.

Each step is a frozen value, and only its methods make the next one. They do no I/O: `Joiner` asks peers and the disk,
and passes their answers in. Only `Accepted` can write the request for a seat, so a refused course never gets one.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from p2pfl.course.hosting.joining.offers import CourseServer, CourseText
from p2pfl.course.hosting.joining.resume import OpenRun, StoredRun
from p2pfl.course.hosting.joining.seats import Join, OwnSeat, SeatAnswer, claim_seat
from p2pfl.course.policy.rules import Breach, refuse
from p2pfl.crypto.signing import Signer
from p2pfl.errors import ConfigError, CourseError, RunReplaced
from p2pfl.learn.training.per_seat import HostTrain
from p2pfl.text import plain

__all__ = ["Accepted", "Offered", "Ready", "Seated"]


@dataclass(frozen=True, slots=True)
class Offered:
    """A course that its hub vouches for. `before`: this site's unfinished run of it, if any."""

    course: CourseText
    before: StoredRun | None = None

    def accept(self, breaches: Sequence[Breach]) -> Accepted:
        """Accept the course, given the rules of this site that it breaks. Raises PolicyError if one of them binds."""
        refuse(breaches)
        return Accepted(self.course, self.before)


@dataclass(frozen=True, slots=True)
class Accepted:
    """A course that the policy of this site allows."""

    course: CourseText
    before: StoredRun | None

    def seated_alone(self, peer_id: str, wanted: int | None, taken: Collection[int | None]) -> Seated | None:
        """Keep the seat of a resumed run, or claim one in open gossip; None if another node must give one.

        `taken`: the seats of the linked nodes. Raises ConfigError if the `wanted` seat cannot be claimed.
        """
        if self.before is not None:
            return Seated(self.course, self.before.own, self.before)
        if self.course.terms.is_hubless and not (self.course.terms.all_give_seats or self.course.draft):
            return Seated(self.course, claim_seat(self.course.run, peer_id, wanted, taken))
        return None

    def seat_request(self, name: str, wanted: int | None, train: HostTrain) -> Join:
        """The request that asks the hub for a seat."""
        return Join(self.course.hash, name, wanted, dict(train))

    def seated(self, answer: SeatAnswer, signer: Signer | None) -> Seated:
        """Take the seat in the hub's answer. `signer`: this node's; None where ids prove nothing.

        Raises ConfigError if the hub has refused, and CourseError if its grant has no valid signature.
        """
        course, seat, grant = self.course, answer.seat, answer.grant
        if seat is None:
            raise ConfigError(plain(answer.refusal))
        if grant is not None and signer is not None:
            given = grant.registrar == course.hub and grant.gives(course.run, seat, signer.peer_id, signer.verifies)
            if not given:
                unsigned = f"the hub {course.hub[:10]} gave seat {seat} without a valid signature"
                raise CourseError(f"{unsigned}; install the same p2pfl on both hosts")
        return Seated(course, OwnSeat(seat, grant), lost_votes=answer.was_taken and course.terms.settings.is_elected)


@dataclass(frozen=True, slots=True)
class Seated:
    """A node with a seat. Its course may still be a draft. A hub begins here, because it seats itself."""

    course: CourseText
    own: OwnSeat
    before: StoredRun | None = None
    lost_votes: bool = False
    """See RunMark."""

    def completed(self, course: CourseText) -> Seated:
        """Replace the draft. Raises RunReplaced unless `course` is the complete course of the same run."""
        if course.draft or not course.continues(self.course):
            raise RunReplaced("the hub has begun another run")
        return replace(self, course=course)

    def ready(self, kept: OpenRun) -> Ready:
        """Be ready, with these open files."""
        assert not self.course.draft, "`completed` comes first"
        return Ready(CourseServer(self.course), kept)


@dataclass(frozen=True, slots=True)
class Ready:
    """A node that can start its roles. `courier` is the role that passes the complete course on."""

    courier: CourseServer
    kept: OpenRun
