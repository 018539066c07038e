"""The work of all members together grows with the square of their number, and not with the cube."""

from __future__ import annotations

import pytest

from p2pfl.sums.sliced import slicing
from tests.benchmarks.large_steps import joining_and_step

pytestmark = pytest.mark.slow


@pytest.mark.costly
def test_twice_the_members_need_four_times_the_signature_checks_and_bytes(monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1000)
    monkeypatch.setattr("p2pfl.node.informants.INFORMANTS", 2)
    (joining, step), (larger_joining, larger_step) = joining_and_step(10, 2048), joining_and_step(20, 2048)
    assert step.signature_checks <= 3.5 * 10**2 and larger_step.signature_checks <= 3.5 * 20**2
    assert joining.signature_checks <= 4.5 * 10**2 and larger_joining.signature_checks <= 4.5 * 20**2
    assert larger_joining.messages <= 5 * joining.messages
    assert larger_joining.bytes <= 5 * joining.bytes
