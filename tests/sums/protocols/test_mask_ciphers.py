"""The cipher of a session's masks follows from its signed list."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.crypto import masks
from p2pfl.errors import AggregationAborted
from p2pfl.sums.protocols import enlisting
from tests.sums.session import Play, play


def among(monkeypatch: pytest.MonkeyPatch, have_aes: list[bool], **options) -> Play:
    answers = iter(have_aes)
    monkeypatch.setattr(enlisting, "aes_available", lambda: next(answers))  # the server is never asked
    return play(len(have_aes), **options)


@pytest.mark.parametrize("without", [(), (0,), (4,), range(5)])
def test_masks_come_from_aegis_only_if_all_members_have_aes_instructions(monkeypatch, without):
    streams = []
    fill = masks.fill_by_aegis
    monkeypatch.setattr(masks, "fill_by_aegis", lambda *given: streams.append(fill(*given)))
    session = among(monkeypatch, [seat not in without for seat in range(5)], lost={"mask": [4]})
    assert np.array_equal(session.run(), session.clear())
    assert bool(streams) == (not without)


@pytest.mark.parametrize("has_aes", [False, True])
def test_a_leader_cannot_change_what_a_member_says_of_its_processor(monkeypatch, has_aes):
    session = among(monkeypatch, [True, True, has_aes, True])
    session.advertise()
    adverts = list(session.adverts)
    adverts[2] = replace(adverts[2], keys=adverts[2].keys[:-1] + bytes([not has_aes]))
    with pytest.raises(AggregationAborted, match="has not signed these keys"):
        session.clients[adverts[0].peer].share(adverts)
