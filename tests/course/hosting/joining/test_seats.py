"""The hub gives each node a seat."""

from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from p2pfl.consensus.voter import VOTE, Voter
from p2pfl.course.hosting.joining.leader_seats import GiveSeat, LeaderSeats
from p2pfl.course.hosting.joining.offers import CourseServer, CourseText, FetchCourse
from p2pfl.course.hosting.joining.seats import Join, SeatAllocator
from p2pfl.crypto.identity import Identity
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.node.membership import Member, Membership


def peer(name: str) -> Any:
    return SimpleNamespace(id=name)


def allocator(n: int = 4, others: Sequence[Member] = (), **named: int) -> SeatAllocator:
    members = Membership(Member("allocator", "", ()))
    members.learn(others)
    return SeatAllocator("right", n, 0, named, members)


async def seat(of: SeatAllocator, who: str, name: str = "", wanted: int | None = None) -> int | str:
    """The seat, or why there is none."""
    seated = await of.join(Join("right", name, wanted), peer(who))
    return seated.refusal if seated.seat is None else seated.seat


async def test_free_seats_are_given_in_order_and_kept() -> None:
    seat_allocator = allocator()
    assert [await seat(seat_allocator, who) for who in ("a", "b", "a", "c", "b")] == [1, 2, 1, 3, 2]


async def test_seats_that_another_registrar_gave_come_last() -> None:
    """As where the first node is lost, and another goes on with its run."""
    seat_allocator = allocator(others=[Member("a", "", (), 1), Member("c", "", (), 3)])
    assert [await seat(seat_allocator, who) for who in ("b", "new", "newer")] == [2, 1, 3]


async def test_a_seat_that_may_have_voted_is_marked_even_for_the_successor_of_a_gone_node(tmp_path: Path) -> None:
    async def was_taken(who: str, wanted: int, gone: tuple[str, ...] = ()) -> bool:
        journal, members = Journal(Folder(tmp_path), "run"), Membership(Member("allocator", "", ()))
        restarted = SeatAllocator("right", 4, 0, {}, members, journal, gone)
        return (await restarted.join(Join("right", "", wanted), peer(who))).was_taken

    assert [await was_taken("a", 1), await was_taken("a", 1)] == [False, True]
    assert not await was_taken("b", 2, gone=("a",))
    assert await was_taken("c", 1)


async def test_a_word_of_gone_that_frees_no_seat_is_named(tmp_path, caplog):
    def started(*gone):
        members = Membership(Member("allocator", "", ()))
        return SeatAllocator("right", 4, 0, {}, members, Journal(Folder(tmp_path), "run"), gone)

    await seat(started(), "abcdef", name="north")
    started("abc", "north").warn_of_unknown_gone()
    assert [each.partition(",")[0] for each in caplog.messages] == ["--gone north frees no seat"]


async def test_all_seats_taken() -> None:
    seat_allocator = allocator(2)
    await seat(seat_allocator, "a")
    assert "all 2 seats are taken; raise topology.n, or set topology.open" in str(await seat(seat_allocator, "b"))


async def test_a_wanted_seat() -> None:
    seat_allocator = allocator()
    assert await seat(seat_allocator, "a", wanted=3) == 3
    assert "seat 3 is taken" in str(await seat(seat_allocator, "b", wanted=3))
    assert "seat 0 is taken" in str(await seat(seat_allocator, "b", wanted=0))
    assert "seats 0 to 3" in str(await seat(seat_allocator, "b", wanted=4))


async def test_names_keep_their_seats_from_others() -> None:
    seat_allocator = allocator(north=1, south=3)
    assert await seat(seat_allocator, "a") == 2
    assert await seat(seat_allocator, "b", name="south") == 3
    assert await seat(seat_allocator, "c", name="north") == 1


async def test_the_first_node_that_takes_a_name_keeps_it() -> None:
    seat_allocator = allocator(north=1, south=3)
    assert await seat(seat_allocator, "a", name="north") == 1
    assert str(await seat(seat_allocator, "b", name="north")).startswith(
        "the name 'north' belongs to the node a, which used"
    )
    assert "--gone a" in str(await seat(seat_allocator, "b", name="north"))
    assert "seat 3 is reserved for 'south'" in str(await seat(seat_allocator, "b", wanted=3))
    assert await seat(seat_allocator, "b", name="south", wanted=3) == 3


async def test_a_name_can_belong_to_an_id() -> None:
    seat_allocator = allocator(north=1, south=3)
    seat_allocator.ids = {1: "a"}
    assert "gives the name 'north' to the node a; use the --identity" in str(
        await seat(seat_allocator, "b", name="north")
    )
    assert await seat(seat_allocator, "a") == 1
    assert await seat(seat_allocator, "b") == 2


async def test_a_seat_is_granted_anew_with_a_higher_number(tmp_path: Path) -> None:
    signer = IdentitySigner(Identity.generate())
    journal = Journal(Folder(tmp_path), "run")

    def restarted(*gone: str) -> SeatAllocator:
        members = Membership(Member(signer.peer_id))
        return SeatAllocator("right", 2, 0, {}, members, journal, gone, run_name="run", signer=signer)

    grants = []
    for seat_allocator, who in ((restarted(), "a"), (restarted(), "a"), (restarted("a"), "b")):
        grant = (await seat_allocator.join(Join("right", "", None), peer(who))).grant
        assert grant is not None
        assert grant.gives("run", 1, who, signer.verifies)
        assert not grant.gives("run", 0, who, signer.verifies)
        grants.append(grant.number)
    assert grants == sorted(set(grants))


async def test_another_course_is_refused() -> None:
    seated = await allocator().join(Join("wrong", "", None), peer("a"))
    assert seated.seat is None
    assert "has the hash wrong, but the peers' course has right" in seated.refusal


async def test_a_courier_passes_the_course_on() -> None:
    course = CourseText("{}", "right", "allocator", "run")
    assert await CourseServer(course).fetch(FetchCourse(), peer("a")) is course


async def test_the_seat_of_a_removed_node_is_not_waited_for_and_goes_to_another() -> None:
    seat_allocator = allocator(3)
    assert [await seat(seat_allocator, who) for who in "ab"] == [1, 2]
    seat_allocator.removed = lambda peer_id: peer_id == "a"
    assert [seat_allocator.given_up(place) for place in range(3)] == [False, True, False]
    assert await seat(seat_allocator, "c") == 1
    assert not seat_allocator.given_up(1)


async def test_an_author_whose_vote_has_a_round_does_not_found_the_run_again(tmp_path: Path) -> None:
    """A power failure may have taken its files of rounds."""
    journal, members = Journal(Folder(tmp_path), "run"), Membership(Member("author", "", ()))
    await journal.keep(VOTE, Voter("run", committed=Certificate("run", 0, 1, "hash", ())).state())
    seats = LeaderSeats("right", 4, 0, {}, members, journal, author="author", parts=())
    member: Any = SimpleNamespace(seat=1, node=SimpleNamespace(roles=()))
    assert (await seats.give(GiveSeat("newcomer", None), member)).seat is None
