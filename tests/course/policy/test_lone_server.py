"""Without the consistency step, a low threshold lets a server unmask a site alone. A policy must refuse that."""

import pytest

from p2pfl.course.policy.rules import SiteFacts, breaches
from p2pfl.crypto.identity import Identity
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.errors import AggregationAborted
from p2pfl.privacy.policy import Policy
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.secagg import AggregationSession, SessionTerms
from p2pfl.sums.thresholds import Resilience
from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.sums.trees.flat import FlatTree
from tests.course.policy.test_rules import terms


def found(sites, dropouts, privacy="secagg", **policy):
    course = {"course": {"privacy": privacy, "secagg": {"dropouts": dropouts}}, "topology": {"n": sites + 1}}
    return [each.sentence for each in breaches(Policy(**policy), terms(course), SiteFacts()) if each.binding]


def can_unmask_the_first_of_five(dropouts):
    """The server lets site 0 mask only with 1 and 2, and tells each other site that these are lost."""
    encoding = TreeEncoding(FlatTree.of(0.5).layout, False, has_base=False).planned()
    session_terms = SessionTerms(encoding, Resilience(0.05, dropouts, active=False), 5, 0, "")
    session = AggregationSession("run", 0, "nonce", "model", session_terms)
    clients = [Client(session, IdentitySigner(Identity.generate()), SiteMinimums()) for _ in range(5)]
    clients.sort(key=lambda client: client.me)
    dealt = [client.share([each.advert for each in clients]) for client in clients]
    revealed = []
    try:
        for place, survivors in enumerate(([0, 1, 2], [0, 1, 3], [0, 2, 3], [0, 3, 4], [0, 3, 4])):
            client = clients[place]
            sharers = range(5) if place else survivors
            client.receive(sharers, {clients[at].me: dealt[at].sealed[client.me] for at in sharers if at != place})
            client.decide(survivors, {})
            revealed.append(client.reveal())
    except AggregationAborted:
        return False
    shares = [sum(clients[0].me in each.own for each in revealed)]
    shares += [sum(lost.me in each.mask for each in revealed) for lost in clients[1:3]]
    return min(shares) >= clients[0].roster.plan.threshold


@pytest.mark.parametrize(("dropouts", "is_broken"), [(0.1, False), (0.3, False), (0.4, True)])
def test_a_policy_refuses_a_threshold_that_a_lone_server_can_break(dropouts, is_broken):
    assert can_unmask_the_first_of_five(dropouts) == is_broken
    sentences = found(5, dropouts, require="secure-sum")
    assert len(sentences) == is_broken
    assert all("dropouts = 0.4" in each and "secagg+consistency" in each for each in sentences)


@pytest.mark.slow
def test_the_settings_that_the_refusal_names_work():
    assert not found(5, 0.4, "secagg+consistency", require="secure-sum")
    assert not found(100, 0.3, require="secure-sum")


@pytest.mark.slow
def test_a_server_can_choose_a_shorter_list_or_has_a_sparse_graph():
    assert found(7, 0.35, min_cohort=3)  # all seven would need five shares, but six of them only four
    assert "over 100 sites" in found(200, 0.1, require="secure-sum")[0]
    assert not found(5, 0.4)
