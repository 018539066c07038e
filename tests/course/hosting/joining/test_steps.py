"""The steps of joining, as values: no node, no loop and no file takes part."""

from dataclasses import FrozenInstanceError, replace
from pathlib import Path
from unittest.mock import sentinel

import pytest

from p2pfl.course.hosting.joining.offers import CourseText
from p2pfl.course.hosting.joining.resume import StoredRun
from p2pfl.course.hosting.joining.seats import Join, OwnSeat, SeatAnswer
from p2pfl.course.hosting.joining.steps import Accepted, Offered, Ready, Seated
from p2pfl.course.policy.rules import Breach
from p2pfl.course.runs.run_folder import RunMark
from p2pfl.crypto.identity import Identity
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError, CourseError, PolicyError, RunReplaced
from p2pfl.node.credentials.records import Grant

HUB, SITE, OTHER = (IdentitySigner(Identity.generate()) for _ in range(3))
COURSE = CourseText('{"course": {"name": "fedavg"}, "data": {"source": "digits"}}', "hash", HUB.peer_id, "run")
HUBLESS = replace(COURSE, text='{"course": {"name": "dpsgd"}, "topology": {"open": true}}')
DRAFT = replace(COURSE, draft=True)


def grant(signer=HUB, **changed):
    return Grant.signed(signer, 1, **{"run": "run", "seat": 2, "holder": SITE.peer_id, **changed})


@pytest.mark.slow
def test_the_steps_lead_from_an_offer_to_a_ready_node():
    accepted = Offered(DRAFT).accept([Breach("min_rows", "only a warning", binding=False)])
    assert accepted.seated_alone(SITE.peer_id, None, ()) is None
    assert accepted.seat_request("a", 2, {"lr": 0.5}) == Join("hash", "a", 2, {"lr": 0.5})
    seated = accepted.seated(SeatAnswer(2, grant=grant()), SITE)
    assert (seated.own, seated.own.hub) == (OwnSeat(2, grant()), HUB.peer_id)
    ready = seated.completed(COURSE).ready(sentinel.files)
    assert (ready.courier.course, ready.kept) == (COURSE, sentinel.files)
    assert seated.course is DRAFT


def test_a_step_only_has_the_transitions_that_follow_it():
    methods = {
        step: {name for name, value in vars(step).items() if callable(value) and not name.startswith("_")}
        for step in (Offered, Accepted, Seated, Ready)
    }
    assert methods == {
        Offered: {"accept"},
        Accepted: {"seated_alone", "seat_request", "seated"},
        Seated: {"completed", "ready"},
        Ready: set(),
    }
    with pytest.raises(AssertionError):
        Seated(DRAFT, OwnSeat(1, None)).ready(sentinel.files)


@pytest.mark.parametrize("step", [Offered(COURSE), Offered(COURSE).accept(()), Seated(COURSE, OwnSeat(1, None))])
def test_a_step_keeps_its_course(step):
    with pytest.raises(FrozenInstanceError):
        step.course = HUBLESS


def test_a_rule_that_binds_ends_the_sequence():
    with pytest.raises(PolicyError) as refusal:
        Offered(COURSE).accept([Breach("columns", "", binding=False), Breach("require", "no masked sum")])
    assert refusal.value.rules == ("require",)


@pytest.mark.parametrize(
    "given",
    [grant(OTHER), grant(run="older"), grant(seat=3), grant(holder=OTHER.peer_id)],
)
def test_a_seat_needs_the_signature_of_the_hub(given):
    with pytest.raises(CourseError):
        Offered(COURSE).accept(()).seated(SeatAnswer(2, grant=given), SITE)


def test_the_reason_of_a_hub_that_refuses_is_passed_on():
    with pytest.raises(ConfigError, match="full"):
        Offered(COURSE).accept(()).seated(SeatAnswer(None, "full"), SITE)


def test_the_answer_keeps_its_name_on_the_wire():
    assert SeatAnswer.tag == "Seated"


def test_a_restarted_node_keeps_its_seat():
    before = StoredRun(Path("nowhere"), RunMark("run", "hash", SITE.peer_id, 2, grant=grant()))
    seated = Offered(COURSE, before).accept(()).seated_alone(SITE.peer_id, 1, ())
    assert seated == Seated(COURSE, OwnSeat(2, grant()), before)


def test_without_a_hub_a_node_claims_a_free_seat():
    accepted = Offered(HUBLESS).accept(())
    assert accepted.seated_alone(SITE.peer_id, 7, [0]).own == OwnSeat(7, None)
    with pytest.raises(ConfigError, match="--seat"):
        accepted.seated_alone(SITE.peer_id, 7, [0, 7])
    assert Offered(replace(HUBLESS, draft=True)).accept(()).seated_alone(SITE.peer_id, 7, ()) is None


@pytest.mark.parametrize(
    "course", [DRAFT.describing(DataSchema(shape=(2,))), replace(COURSE, run="next"), replace(COURSE, hash="other")]
)
def test_only_its_own_complete_course_replaces_a_draft(course):
    with pytest.raises(RunReplaced):
        Seated(DRAFT, OwnSeat(1, None)).completed(course)
