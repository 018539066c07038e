"""A site's policy and its terms, if any peer may become the server."""

from typing import Any

import pytest

from p2pfl.course.policy.disclosures import barred
from p2pfl.course.policy.exposure import exposures
from p2pfl.course.policy.readers import who_can_read
from p2pfl.course.policy.rules import SiteFacts, breaches
from p2pfl.course.policy.strangers import strangers
from p2pfl.course.policy.terms import Terms
from p2pfl.course.policy.terms_page import terms_page
from p2pfl.privacy.policy import Policy
from p2pfl.rounds.privacy_names import PRIVACY
from p2pfl.rounds.secure_settings import server_notes
from p2pfl.wire.reveals import Reveals

DP_SGD = {"privacy": {"mode": "ldp", "unit": "example", "epsilon": 3.0}}
POOLED = {"metrics": {"pooled": True}}


def terms(n: int, tables: dict[str, Any] | None = None, **course: Any) -> Terms:
    usual = {"name": "fedavg", "rounds": 2, "coordinator": "elect", "server_trains": True, "evaluate": "server"}
    own = {"data": {"source": "site.csv"}, "partition": {"scheme": "own"}}
    return Terms({"course": usual | course, "topology": {"n": n}, **own, **(tables or {})})


def broken(policy: Policy, course: Terms, **site: Any) -> list[str]:
    return [each.rule for each in breaches(policy, course, SiteFacts(**site)) if each.binding]


def page(course: Terms, seat: int) -> str:
    return " ".join(" ".join(terms_page(course, SiteFacts(seat=seat), Policy(), None, [], [])).split())


@pytest.mark.parametrize("seat", [None, 0, 1])
def test_a_policy_counts_one_peer_fewer_at_every_seat(seat: int | None) -> None:
    three, four = (terms(n, privacy="secagg") for n in (3, 4))
    assert not broken(Policy(), three, seat=seat)
    for policy in (Policy(require="secure-sum"), Policy(min_cohort=3)):
        assert broken(policy, three, seat=seat) == policy.sum_rules
        assert not broken(policy, four, seat=seat)
    assert broken(Policy(min_threshold=0.7), four, seat=seat) == ["min_threshold"]


def test_a_client_counts_as_a_reader_although_seat_0_does_not_train() -> None:
    policy = Policy(min_cohort=3)
    assert broken(policy, terms(4, privacy="secagg", server_trains=False), seat=1) == ["min_cohort"]
    assert not broken(policy, terms(4, privacy="secagg", server_trains=False, coordinator="fixed"), seat=1)


@pytest.mark.parametrize("seat", [0, 1])
def test_the_terms_of_a_plain_course_let_any_peer_read_an_update(seat: int) -> None:
    assert "Any peer. Records can be guessed" in page(terms(3), seat)
    assert "which is this site" not in page(terms(3), seat)


@pytest.mark.parametrize("privacy", PRIVACY[1:])
def test_notes_name_invitations_instead_of_an_allow_list(privacy: str) -> None:
    course = terms(4, privacy=privacy)
    settings, detail = course.tables["course"], who_can_read(course.tables, "client").detail
    assert "invitations" in detail and "cheats" in detail and "allow list" not in detail
    assert not strangers(Policy(min_cohort=3), course, SiteFacts(seat=1, allowed=frozenset({"own"})), None)
    assert "every peer" in "".join(server_notes(settings))


@pytest.mark.parametrize("stop", [{"keep": "best"}, {"patience": 2}, {"target": 0.1}, {"target_accuracy": 0.9}])
def test_a_site_that_demands_noise_does_not_let_its_held_out_rows_decide(stop: dict[str, Any]) -> None:
    course, limit = terms(3, DP_SGD, **stop), Policy(example_epsilon_max=5.0)
    assert broken(limit, course) == ["example_epsilon_max"]
    assert broken(Policy(require="noise", unmasked=True), course, own_course=True) == ['require = "noise"']
    assert not broken(Policy(unmasked=True), course) + broken(limit, course, own_course=True)
    assert f"held-out rows, which course.{next(iter(stop))} uses" in page(course, 1)
    assert course.weaker_than(terms(3, DP_SGD), 10)
    for other in (terms(3, DP_SGD), terms(3, DP_SGD, coordinator="fixed", **stop)):
        assert not broken(limit, other, seat=1)
        assert "held-out" not in page(other, 1)


def test_peers_see_held_out_rows_in_the_pooled_verdict_only_without_secure_sums() -> None:
    (exposure,) = (each for each in exposures(terms(4, POOLED)) if each.is_honest)
    assert exposure.sentence.startswith("any peer") and not exposure.spares_hub
    opened = terms(4, {**POOLED, "topology": {"open": True}}, privacy="secagg")
    for course in (terms(4, POOLED, privacy="secagg"), opened):
        assert not any(each.is_honest for each in exposures(course))
        assert Reveals.POOLED not in barred(Policy(), course)
        assert Reveals.UPDATE in barred(Policy(), course)
