"""`p2pfl.join` with 16-bit weights."""

from __future__ import annotations

import pytest

from p2pfl.learn.own_module import OwnModule
from tests.app.client.test_leaving import SERVER, Sites, together

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]


@pytest.mark.costly
@pytest.mark.parametrize("privacy", ["plain", "secagg"])
async def test_half_weights_are_covered_only_for_a_masked_sum(privacy, tmp_path, monkeypatch):
    """See test_own_module.py for the noise itself."""
    save, asked = OwnModule.save, set()

    def noted(self, weights, *, is_masked):
        asked.add(is_masked)
        return save(self, weights, is_masked=is_masked)

    monkeypatch.setattr(OwnModule, "save", noted)
    sites = Sites(tmp_path, f'{SERVER}\nprivacy = "{privacy}"')
    await together(*(sites.script(seat, None) for seat in range(3)))
    assert asked == {privacy == "secagg"}
