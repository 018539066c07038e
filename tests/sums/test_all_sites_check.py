"""With all-sites, the members of a sum are exactly the listed hosts."""

import pytest

from p2pfl.errors import AggregationAborted
from p2pfl.sums.known_hosts import KnownHosts
from p2pfl.sums.minimums import SiteMinimums

FIVE = KnownHosts(frozenset("abcde"), 5)


@pytest.mark.parametrize(
    ("hosts", "members"),
    [(FIVE, "abcd"), (FIVE, "abcdx"), (FIVE, "abcdex"), (KnownHosts(FIVE.ids, 6), "abcde"), (None, "abcde")],
)
def test_only_a_sum_of_exactly_the_listed_hosts_is_admitted(hosts, members):
    SiteMinimums(hosts=hosts).admit(list(members))
    SiteMinimums(hosts=FIVE, needs_all_sites=True).admit(list("abcde"))
    with pytest.raises(AggregationAborted, match="all-sites"):
        SiteMinimums(hosts=hosts, needs_all_sites=True).admit(list(members))
