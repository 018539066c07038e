"""Guards for cases that the mock leaders do not bring about: fallbacks, large sums, races and former leaders."""

from types import SimpleNamespace

import pytest

from p2pfl.errors import AggregationAborted, SessionOutdated
from p2pfl.sums.known_hosts import KnownHosts
from p2pfl.sums.masked.member import SessionPledge, SumMember
from p2pfl.sums.masked.pledges import Pledges
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.sum_record import SumRecord
from p2pfl.sums.thresholds import MOST_COMPLETE


def test_a_member_that_falls_back_insists_on_the_hosts_that_remain():
    hosts = KnownHosts(frozenset("abc"), 3, remaining=frozenset("ab"))
    assert hosts.accepts("abx")
    assert not hosts.accepts("axy")


def test_unlisted_members_that_make_the_graph_sparse_need_trust():
    hosts = KnownHosts(frozenset("abc"), 3)
    members = [*"abc", *map(str, range(MOST_COMPLETE))]
    assert not hosts.needs_trust(members[:MOST_COMPLETE])
    assert hosts.needs_trust(members)


async def test_only_one_of_two_runs_at_the_same_time_reveals_for_a_model():
    minimums = SiteMinimums(record=SumRecord())
    one, other = Pledges(None, minimums), Pledges(None, minimums)
    await one.reveal("model", "first")
    with pytest.raises(AggregationAborted):
        await other.reveal("model", "second")


def join(member):
    client = SimpleNamespace(session=SimpleNamespace(nonce="nonce"), hosts=None, roster=SimpleNamespace(peers=()))
    member._pledge = SessionPledge(client, None, "digest", "basis", "leader")
    return member._pledge


def test_only_the_leader_of_a_session_is_answered():
    member = SumMember(Pledges(None, SiteMinimums()))
    assert join(member) is member._asked(SimpleNamespace(id="leader"), "nonce")
    with pytest.raises(SessionOutdated):
        member._asked(SimpleNamespace(id="other"), "nonce")


async def test_no_vector_leaves_for_a_session_that_was_replaced_under_the_same_nonce():
    member = SumMember(Pledges(None, SiteMinimums()))
    replaced = join(member)
    await member._give(join(member))
    with pytest.raises(SessionOutdated):
        await member._give(replaced)


def test_the_error_of_a_replaced_session_does_not_end_the_new_one():
    member = SumMember(Pledges(None, SiteMinimums()))
    alarms = []
    replaced = join(member)
    with pytest.raises(SessionOutdated), member._watched(SimpleNamespace(emit=alarms.append), 0):
        newer = join(member)
        member._still(replaced)
    assert member._pledge is newer
    assert not alarms
