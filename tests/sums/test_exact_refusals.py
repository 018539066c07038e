"""The adder of an exact sum names a site whose answer breaks the protocol, and a site refuses what it cannot give."""

from dataclasses import replace

import pytest

from p2pfl.errors import AggregationAborted, CourseError
from p2pfl.sums.exact import contributor
from p2pfl.sums.exact.contributor import Contributor, QuestionHistory
from p2pfl.sums.exact.messages import FetchSumKey, HistoryLacking, MaskedSummand, SumKey, TellOwn, bulk
from tests.tables.sums.test_adder import HUB, IDS, started


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("kind", "alter", "said"),
    [
        (SumKey, lambda site, key: replace(key, key=bytes(32)), "has not signed its key"),
        (MaskedSummand, lambda site, _: site._key(), "does not accept a list"),
        (MaskedSummand, lambda site, summand: replace(summand, words=bulk(b"short")), "malformed"),
        (MaskedSummand, lambda site, _: HistoryLacking(0), "history that it has just got"),
    ],
    ids=["key", "list", "size", "history"],
)
async def test_a_site_with_a_wrong_answer_is_named(kind, alter, said):
    async def reply(ask):
        answer = await Contributor.reply(faulty, ask)
        return alter(faulty, answer) if isinstance(answer, kind) else answer

    async with started() as sites:
        sites.serve(*IDS[:3])
        faulty = sites.contributor(IDS[3])
        faulty.reply = reply
        faulty.serve(sites.nodes[IDS[3]])
        with pytest.raises(AggregationAborted, match=said) as raised:
            await sites.adder().total(b"q")
        assert raised.value.culprits == (IDS[3],)


async def test_a_site_that_knows_no_sums_is_named():
    async with started() as sites:
        sites.serve(*IDS[:3])
        sites.nodes[IDS[3]].dispatch.expecting = False
        with pytest.raises(AggregationAborted, match="does not answer questions") as raised:
            await sites.adder().total(b"q")
        assert raised.value.culprits == (IDS[3],)


async def test_an_adder_needs_a_signer(monkeypatch):
    async with started() as sites:
        sites.serve(*IDS)
        monkeypatch.setattr(sites.nodes[HUB].transport, "signer", None)
        with pytest.raises(CourseError, match="cannot check signatures"):
            await sites.adder().total(b"q")


async def test_a_site_refuses_what_it_has_no_means_for():
    site = Contributor("run", "topic", signer=None, rules=None, answer=None)
    with pytest.raises(CourseError, match="no key to sign with"):
        await site.reply(FetchSumKey("run", "topic"))
    with pytest.raises(CourseError, match="only sums"):
        await site.reply(TellOwn("run", "topic", b"question"))


def test_a_history_is_bounded(monkeypatch):
    monkeypatch.setattr(contributor, "_MAX_BYTES", 10)
    with pytest.raises(AggregationAborted, match=r"course\.rounds"):
        QuestionHistory().take(0, [bytes(11)])
