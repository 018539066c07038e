"""In a course too, the way in which a client answers does not depend on its update."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from p2pfl.errors import AggregationAborted, CourseError
from p2pfl.node.events import RoundEnded
from p2pfl.node.node import Node
from p2pfl.privacy.policy import Policy
from p2pfl.rounds.secure.cuts import admit_update
from p2pfl.rounds.secure.masked_client import PledgedTrainer
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.misfits import RangesTooSmall
from tests.peer_protocol.members import all_of
from tests.peer_protocol.test_forged_ranges import forge
from tests.rounds.secure import test_totals
from tests.rounds.secure.test_masked_client import Table
from tests.rounds.secure.test_short_words import PEERS, slices, trained
from tests.sweeps import full

pytestmark = pytest.mark.slow
__all__ = ["slices"]

STRICT = Policy(require="secure-sum").floors


@pytest.fixture
def told(monkeypatch):
    """Gives the events of a kind, from all nodes."""
    events, emit = [], Node.emit
    monkeypatch.setattr(Node, "emit", lambda node, event: events.append(event) or emit(node, event))
    return lambda kind: [event for event in events if isinstance(event, kind)]


@pytest.mark.parametrize(
    ("kind", "bits"),
    [("secagg", 0), full("secagg", 16), full("secagg", 8), ("additive", 8), ("threshold", 0), ("slices", 0)],
)
def test_a_range_that_is_too_small_gets_all_answers_and_no_model(kind, bits, told, monkeypatch, request):
    if kind == "slices":
        request.getfixturevalue("slices")
    forge(monkeypatch, 1, 0.0)
    with pytest.raises(CourseError):
        trained(bits, **(PEERS if kind == "slices" else {"privacy": kind}))
    assert told(RangesTooSmall) and not told(AggregationLeft)


@pytest.mark.parametrize("fits", [True, False])
async def test_repeated_and_concurrent_requests_get_one_vector(fits):
    table = Table()
    request = table.mask(await table.begin("first"), 1)
    if not fits:
        request = replace(
            request, ranges=request.ranges[:2].ljust(len(request.ranges), b"\0")
        )  # only the weight is left
    answers = [*await all_of(table.ask(1, request), table.ask(1, request)), await table.ask(1, request)]
    assert len({each.words["words"].tobytes() for each in answers}) == 1


async def test_attempts_with_one_update_have_one_blur():
    table = Table()
    assert (await table.begin("first")).roster.ranges == (await table.begin("second")).roster.ranges


@pytest.mark.smoke
def test_forged_totals_do_not_tell_near_weights_apart():
    def answer(weight, cover):
        try:
            return admit_update(SimpleNamespace(roles=()), STRICT, weight, cover)
        except AggregationAborted as error:
            return str(error)

    assert answer(1540, 160) and not answer(1540, 310) and "has not sent the weight" in answer(1540, None)
    assert all(answer(1540, cover) == answer(1620, cover) for cover in range(0, 2000, 10))


@pytest.mark.pairings
@pytest.mark.parametrize("privacy", ["secagg", "threshold", "additive"])
@pytest.mark.parametrize("strict", [(2,), (1, 2)])
def test_a_large_peer_stays_out_beside_another_large_one(privacy, strict, told, monkeypatch):
    begin = PledgedTrainer.__init__

    def with_policy(trainer, learner, *args, **options):
        begin(trainer, learner, *args, **options)
        trainer._floors = replace(trainer._floors, forbids_unequal_sums=learner.seat in strict)

    monkeypatch.setattr(PledgedTrainer, "__init__", with_policy)
    monkeypatch.setattr(test_totals, "ROWS", [60, 30_000, 20_000, 80, 50, 70])
    course = test_totals.FEDAVG | PEERS | {"privacy": privacy}
    test_totals.with_tensors_of_any_size(monkeypatch, 6, course)
    assert {ended.participants for ended in told(RoundEnded)} == {6 - len(strict)}
