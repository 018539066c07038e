"""Who takes part: records and versions, seats, and what is no record."""

import asyncio
import time
from collections.abc import Collection
from contextlib import AsyncExitStack
from dataclasses import asdict, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import RemoteProtocolError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import ClockWrong
from p2pfl.node.membership import MAX_RECORDS, Grant, Member, Membership, Roster
from p2pfl.node.peer import Peer
from p2pfl.wire.codec import Incoming, decode, encode, pack, unpack
from tests.node.kit import QUIET, Log, make, steps, until


def table(own: str = "me", seat: int | None = None) -> Membership:
    return Membership(Member(own, own.upper(), (f"memory:{own}",), seat))


def test_newer_records_replace_older_ones() -> None:
    members = table()
    assert members.learn([Member("x", "old", version=5)])
    assert not members.learn([Member("x", "older", version=4), Member("x", "same", version=5)])
    assert members.learn([Member("x", "new", ("a",), 3, version=6)]) == [Member("x", "new", ("a",), 3, version=6)]
    known = members.get("x")
    assert known is not None
    assert known.name == "new"
    assert len(members) == 2
    assert {member.id for member in members} == {"me", "x"}


@given(st.permutations([Member("x", str(version), seat=version % 3, version=version) for version in range(6)]))
def test_the_order_of_records_does_not_matter(records: list[Member]) -> None:
    members = table()
    for record in records:
        members.learn([record])
    assert members.get("x") == Member("x", "5", seat=2, version=5)
    assert members.at(2) == members.get("x")
    assert members.at(0) is None
    assert members.at(1) is None


def test_a_taken_seat_stays_taken() -> None:
    members = table(seat=1)
    members.learn([Member("x", seat=1, version=1), Member("y", seat=2, version=1), Member("z", seat=2, version=9)])
    for seat, holder in ((1, "me"), (2, "y")):
        member = members.at(seat)
        assert member is not None
        assert member.id == holder
    members.learn([Member("y", seat=3, version=2)])
    assert members.at(2) is None
    members.learn([Member("z", seat=2, version=10)])
    member = members.at(2)
    assert member is not None
    assert member.id == "z"


async def test_a_seat_is_one_of_a_run() -> None:
    """A node that goes on with a run of its own must not be mixed into another one."""
    members = table()
    old, new = Member("old", seat=1, version=1, run="before"), Member("new", seat=1, version=1, run="now")
    members.learn([old], "old")
    members.learn([new, Member("other", seat=2, version=1, run="before")])
    assert members.at(1) == old, "as long as we are in no run"
    await members.announce(seat=0, run="now")
    assert [members.at(seat) for seat in range(3)] == [members.own, new, None]
    assert [members.seat_of(name) for name in ("me", "new", "old", "other")] == [0, 1, None, None]
    moved = replace(old, version=2, seat=2, run="now")
    members.learn([moved], "old")
    assert members.at(2) == moved
    members.learn([replace(moved, version=3, run="later")], "old")
    assert members.at(2) is None


async def test_an_announcement_is_newer_and_is_told() -> None:
    members, told, changes = table(), list[tuple[Collection[str], Peer | None]](), list[int]()
    members.bind(lambda: changes.append(1), lambda ids, source: told.append((ids, source)))
    before = members.own
    await members.announce(seat=4)
    assert members.own == replace(before, seat=4, version=before.version + 1)
    await members.announce(addresses=("a", "b"))
    assert members.own == replace(before, seat=4, addresses=("a", "b"), version=before.version + 2)
    assert told == [(("me",), None)] * 2
    assert len(changes) == 2


def test_a_restarted_node_outruns_its_former_record() -> None:
    before = table().own
    assert table().own.version > before.version


def test_who_was_started_anew_sat_where_it_sat_until_it_says_more() -> None:
    members, sitting = table(), Member("it", seat=1, version=1, run="now")
    members.learn([sitting])
    assert members.last_at(1) == sitting
    members.learn([back := Member("it", version=2)])
    assert (members.at(1), members.last_at(1), members.seat_of("it")) == (None, back, None)
    members.learn([other := Member("other", seat=1, version=1)])
    assert members.last_at(1) == other
    members.learn([replace(back, version=3, seat=2), replace(other, version=2, seat=3)])
    assert members.last_at(1) is None


def test_a_false_record_of_ourselves_is_outrun() -> None:
    members = table(seat=1)
    lie = Member("me", "ME", ("elsewhere",), 9, members.own.version + 100)
    (truth,) = members.learn([lie])
    assert truth == members.own
    assert truth.version > lie.version
    assert (truth.addresses, truth.seat) == (("memory:me",), 1)
    assert not members.learn([truth, replace(lie, version=1)])


def test_the_table_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.node.membership._MAX_MEMBERS", 10)
    members = table()
    members.learn([Member(str(n), version=1) for n in range(100)])
    assert len(members) == 10
    assert members.learn([Member("0", version=2)])


def received(roster: Roster) -> Roster:
    return decode(Roster, unpack(pack("tell", 1, encode(roster)))[2])


def test_rosters_cross_the_wire() -> None:
    roster = Roster([Member("a", "Ä", ("x:1", "y:2"), 3, 4), Member("b")])
    assert received(roster) == roster


@pytest.mark.parametrize(
    "member",
    [
        Member("x" * 201),
        Member("x", "n" * 201),
        Member("x", "two\nlines"),
        Member("ä"),
        Member("x", addresses=("ä",)),
        Member("x", addresses=("a" * 201,)),
        Member("x", addresses=("a",) * 17),
        Member("x", run="two\nlines"),
        Member("x", run="r" * 201),
        Member("x", version=-1),
        Member("x", version=1 << 62),
    ],
)
def test_what_cannot_be_passed_on_is_refused(member: Member) -> None:
    with pytest.raises(ValueError, match="member"):
        Roster([member])
    with pytest.raises(RemoteProtocolError, match="Roster"):
        decode(Roster, Incoming("Roster", {"members": [{**asdict(member), "addresses": list(member.addresses)}]}, ()))


def test_the_largest_roster_fits_a_head() -> None:
    most, text = (1 << 62) - 1, '"' * 200
    worst = Member(text, "\U0001f600" * 200, (text,) * 16, 1 << 63, most, text, Grant(text, most, text), text)
    assert len(encode(Roster([worst] * MAX_RECORDS, [text] * MAX_RECORDS)).json) < 255 * 1024
    with pytest.raises(ValueError, match="over the limit"):
        Roster([worst] * (MAX_RECORDS + 1))


def test_nobody_fills_the_table_for_others() -> None:
    members = Membership(Member("own"))
    assert len(members.learn([Member(f"made up {n}", version=1) for n in range(4000)], "liar")) == 2500
    assert members.learn([Member("honest", version=1)], "neighbour")


@pytest.mark.slow
def test_who_speaks_for_itself_has_room_and_takes_a_seat_from_hearsay() -> None:
    members = Membership(Member("own", seat=0))
    for liar in range(5):
        members.learn([Member(f"{liar}/{n}", seat=n, version=1) for n in range(2500)], f"liar {liar}")
    assert len(members) == 10_000
    honest = Member("honest", seat=7, version=1)
    assert not members.learn([honest], "neighbour"), "there is no room for what is only heard"
    assert members.learn([honest], "honest") == [honest]
    assert members.at(7) == honest
    assert len(members) == 10_000
    assert members.at(0) == members.own


def test_of_two_who_claim_a_seat_themselves_the_first_has_it() -> None:
    members = Membership(Member("own"))
    first, second = Member("first", seat=3, version=1), Member("second", seat=3, version=1)
    members.learn([second], "somebody")
    assert members.at(3) == second
    members.learn([first], "first")
    members.learn([second], "second")
    assert members.at(3) == first


def test_a_record_that_was_heard_before_counts_once_its_owner_tells_it() -> None:
    changes = []
    members = Membership(Member("own"))
    members.bind(lambda: changes.append(1), lambda ids, source: None)
    owner, squatter = Member("owner", seat=3, version=1), Member("squatter", seat=3, version=1)
    members.learn([squatter, owner], "somebody")
    assert members.at(3) == squatter
    changes.clear()
    assert members.learn([owner], "owner") == []
    assert members.at(3) == owner
    assert changes


def test_records_from_the_far_future_are_not_taken() -> None:
    members = table()
    before = members.own
    assert not members.learn([Member("x", version=(1 << 62) - 1), replace(before, seat=9, version=(1 << 62) - 1)])
    assert members.get("x") is None
    assert members.own == before, "which could not be outrun"


async def test_a_host_with_a_wrong_clock_takes_part_unless_it_is_days_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    network, now = MemoryNetwork(), time.time_ns()
    async with make(network, "hub", settings=QUIET) as hub:
        log = Log(hub)
        for name, ahead in (("near", 60), ("zone", 3 * 3600), ("far", 30 * 86_400)):
            with monkeypatch.context() as patched:
                patched.setattr("time.time_ns", lambda ahead=ahead: now + ahead * 10**9)
                node = make(network, name, peers=["hub"], seat=ahead, settings=QUIET)
            async with node:
                await until(lambda name=name: hub.peer(name).connected)
                await steps()
                await node.members.announce(addresses=("memory:elsewhere",))
                await steps()
                assert hub.peer(name).seat == (None if name == "far" else ahead)
    told = [str(event) for event in log.of(ClockWrong)]
    assert len(told) == 2, "once of each"
    assert told[0].startswith("the clock of zone is 3 hours ahead of this host's: set both")
    assert told[0].endswith("it takes part nevertheless")
    assert told[1].startswith("the clock of far is 720 hours")
    assert told[1].endswith("until then it cannot take part")


@pytest.mark.parametrize("stays", [True, False])
async def test_a_few_records_of_a_linked_peer_are_taken_once_the_own_clock_is_right(stays, monkeypatch) -> None:
    network, now = MemoryNetwork(), time.time_ns()
    async with make(network, "hub", settings=QUIET) as hub, AsyncExitStack() as stack:
        site = make(network, "site", peers=["hub"], seat=1, settings=QUIET)
        site.members.learn([Member(f"other {number}", "", version=now) for number in range(2 * MAX_RECORDS)])
        with monkeypatch.context() as patched:
            patched.setattr("time.time_ns", lambda: now - 3 * 86_400 * 10**9)
            await stack.enter_async_context(site)
            await asyncio.sleep(25)
            assert hub.peer("site").connected and len(hub.members) == 1
            if not stays:
                await stack.aclose()
        await asyncio.sleep(11)
        assert (hub.peer("site").seat, len(hub.members)) == ((1, 1 + MAX_RECORDS) if stays else (None, 1))
