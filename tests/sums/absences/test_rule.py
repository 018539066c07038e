"""A site's rule binds its sessions, and outlasts its restart."""

import pytest

from p2pfl.errors import AggregationAborted, JournalError
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.sums.absence_rule import AbsenceRule
from p2pfl.sums.absences.left_out import read_left_out, store_left_out
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.secagg_client import Client
from tests.sums.session import play, signer

IDS = [signer(seat).peer_id for seat in range(7)]


def rule_of(seat, journal=None, *, consents=False, run="id", name="first"):
    return AbsenceRule(signer(seat), run, name, journal, consents=consents)


def consent_of(seat, **run):
    return rule_of(seat, consents=True, **run).consents.signatures


async def session_without(lost, stage, consenting):
    """A server lists all seven sites, and then calls one lost."""
    game = play(len(IDS), {stage: [lost]}, active=True, dropouts=0.1)
    for seat, each in enumerate(game.signers):
        rule = rule_of(seat)
        for other in consenting:
            rule.hear(consent_of(other))
        await rule.enter(IDS)
        game.clients[each.peer_id] = Client(game.session, each, SiteMinimums(absences=rule))
    return game


@pytest.mark.parametrize("stage", ["share", "mask"])
async def test_a_session_goes_on_after_a_loss_only_if_all_on_its_list_have_consented(stage):
    """Even the lost site's own consent is not enough: six such sums would show the seventh site."""
    with pytest.raises(AggregationAborted):
        (await session_without(1, stage, consenting=range(1, 7))).run()
    assert (await session_without(1, stage, consenting=range(7))).run() is not None


async def test_no_site_shares_with_a_list_that_lacks_a_founder():
    game = await session_without(1, "advertise", consenting=())
    with pytest.raises(AggregationAborted):
        game.run("share")
    assert len(game.failed) == 6


def test_a_consent_holds_only_for_its_run_and_its_signer():
    rule = rule_of(0)
    rule.hear(consent_of(1, run="other") | consent_of(2, name="second") | {IDS[3]: consent_of(4)[IDS[4]]})
    rule.hear(consent_of(5))
    assert [site for site in IDS if rule.excuses(site)] == [IDS[5]]


async def test_a_restarted_site_has_its_founders_and_consents(tmp_path):
    rule = rule_of(0, Journal(Folder(tmp_path), "id"))
    await rule.enter(IDS[:5])
    rule.hear(consent_of(4))
    rule.leave_out([IDS[3]])
    await rule.save()
    again = rule_of(0, Journal(Folder(tmp_path), "id"))
    assert again.objection(IDS[:3]) is None
    assert again.objection(IDS[2:]).missing == {IDS[0], IDS[1]}

    (tmp_path / "kept-founders.safetensors").write_bytes(b"damaged")
    with pytest.raises(JournalError):
        rule_of(0, Journal(Folder(tmp_path), "id"))


def test_an_id_cannot_choose_the_path_of_its_consent(tmp_path):
    with pytest.raises(ValueError, match="no id"):
        store_left_out(tmp_path, "../elsewhere")
    store_left_out(tmp_path, IDS[0])
    assert read_left_out(tmp_path) == {IDS[0]}
