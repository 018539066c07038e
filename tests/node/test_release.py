"""The one place through which messages and failures leave a node."""

import pytest

from p2pfl import CourseError, Message, MessageError, Peer, RemoteError, Request, Reveals
from p2pfl.course.policy.disclosures import barred
from p2pfl.course.policy.terms import Terms
from p2pfl.errors import ComputeError, JournalError, PrivacySpent
from p2pfl.link.memory.network import MemoryTransport
from p2pfl.privacy.policy import Policy
from tests.node.kit import linked


class Mean(Message, reveals=Reveals.METRICS):
    value: float


class Measure(Request[Mean]):
    pass


class Clinic:
    def __init__(self, error: Exception | None = None) -> None:
        self.error = error

    @Measure.handler
    async def measure(self, ask: Measure, peer: Peer) -> Mean:
        if self.error is not None:
            raise self.error
        return Mean(1.0)


async def test_barred_kinds_leave_neither_as_statements_nor_as_requests_or_replies() -> None:
    async with linked(far=(Clinic(),)) as (a, b):
        b.dispatch.barred = {Reveals.METRICS, None}
        with pytest.raises(RemoteError, match="Mean reveals"):
            await a.peer("b").ask(Measure())
        with pytest.raises(MessageError, match="Mean reveals"):
            await b.peer("a").tell(Mean(1.0))
        with pytest.raises(MessageError, match="Measure declares nothing"):
            await b.peer("a").ask(Measure())


@pytest.mark.parametrize(
    ("error", "in_an_application", "on_a_host"),
    [
        (ValueError, True, False),
        (CourseError, True, True),
        (ComputeError, False, False),
        (JournalError, False, False),
        (PrivacySpent, False, False),
    ],
)
async def test_peers_get_only_texts_that_are_written_for_them(
    error: type[Exception], in_an_application: bool, on_a_host: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MemoryTransport, "in_process", False)
    async with linked(far=(Clinic(error("Patient 7")),)) as (a, b):
        for told in (in_an_application, on_a_host):
            with pytest.raises(RemoteError, match=error.__name__) as caught:
                await a.peer("b").ask(Measure())
            assert ("Patient 7" in str(caught.value)) == told
            b.dispatch.private = (Exception,)


def test_an_own_algorithm_must_keep_the_protection_that_it_promises() -> None:
    def of(policy: Policy, **course: str) -> frozenset[Reveals | None]:
        return barred(policy, Terms({"course": {"name": "./mine.py:MINE", **course}}))

    assert not of(Policy())
    promised, required = (of(each, privacy="secagg") for each in (Policy(), Policy(require="secure-sum")))
    assert {Reveals.UPDATE, Reveals.OWN_MODEL, Reveals.METRICS} <= promised and Reveals.MASKED_UPDATE not in promised
    assert required - promised == {None}
