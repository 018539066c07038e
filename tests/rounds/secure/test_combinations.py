"""With secure sums, a course gives the result of its plain counterpart, and no client sends anything unmasked."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest
import torch

from p2pfl.app.course.build import prepare
from p2pfl.app.course.config import from_mapping
from p2pfl.app.simulation.run import Outcome, simulate
from p2pfl.errors import ConfigError
from p2pfl.link.memory import MemoryNetwork
from p2pfl.node.events import Trouble
from p2pfl.privacy.encoding import Encoding, PartEncoding
from p2pfl.rounds.election import sliced
from p2pfl.rounds.messages import Score, Update
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.secure.cuts import SumDistorted
from p2pfl.rounds.secure.messages import Masked
from p2pfl.wire.codec import decode, unpack

ELECTED = {"coordinator": "elect"}


@dataclass
class Tapped:
    """A simulated course, with its troubles and all that was sent."""

    outcome: Outcome = field(init=False)
    troubles: list[Any] = field(default_factory=list)
    packets: list[tuple[str, Any]] = field(default_factory=list)

    def sent(self, kind: Any) -> list[Any]:
        return [decode(kind, content) for _, content in self.packets if content.tag == kind.tag]

    def senders(self, *kinds: Any) -> set[str]:
        return {sender for sender, content in self.packets if content.tag in [kind.tag for kind in kinds]}


def tapped(name: str, tables: Any = None, **course: Any) -> Tapped:
    found, init = Tapped(), MemoryNetwork.__init__
    topology = {"n": 5, **({"family": "full"} if "coordinator" in course else {})}
    given = {"course": {"name": name, "rounds": 3, **course}, "topology": topology, "data": {"source": "digits"}}

    def watched(network: MemoryNetwork, *args: Any, **more: Any) -> None:
        init(network, *args, **more)
        network.watch = lambda link, packet: found.packets.append((link.local, unpack(packet)[2]))

    def told(_: float, seat: int, event: Any) -> None:
        found.troubles += [event] * isinstance(event, Trouble)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MemoryNetwork, "__init__", watched)
        setup = prepare(from_mapping({**given, "partition": {"scheme": "lognormal"}, **(tables or {})}))
        found.outcome = simulate(setup, told=told)
    return found


def compared(name: str, privacy: str = "secagg", tables: Any = None, **course: Any) -> Tapped:
    plain, secure = tapped(name, tables, **course), tapped(name, tables, privacy=privacy, **course)
    assert not secure.troubles
    torch.testing.assert_close(secure.outcome.params, plain.outcome.params, atol=2e-3, rtol=0)
    for ours, theirs in zip(secure.outcome.rounds, plain.outcome.rounds, strict=True):
        assert ours.metrics == pytest.approx({**ours.metrics, **theirs.metrics}, abs=5e-3)
    assert plain.senders(Update) and secure.senders(Masked)
    assert not secure.senders(Masked) & secure.senders(Update, Score)
    return secure


@pytest.mark.parametrize("course", [{}, ELECTED], ids=["fixed", "elected"])
@pytest.mark.parametrize("name", ["scaffold", "feddyn", "fednova", "qfedavg"])
def test_further_parts_and_differences_are_masked(name: str, course: Any) -> None:
    for masked in compared(name, **course).sent(Masked):
        assert np.unpackbits(np.frombuffer(masked.words["words"], "u1")).mean() == pytest.approx(0.5, abs=0.02)


@pytest.mark.parametrize("privacy", ["secagg+consistency", "additive", "threshold"])
def test_every_protocol_adds_further_parts(privacy: str) -> None:
    compared("qfedavg", privacy, q=3.0)


def test_peers_add_further_parts_by_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sliced, "SLICED_FROM", 1)
    compared("scaffold", **ELECTED)


@pytest.mark.parametrize(("bounds", "bits", "error"), [({}, 64, 1e-7), ({"more": 1e5}, 32, 0.03)])
def test_each_part_has_its_range_and_zeros_stay_zeros(bounds: Any, bits: int, error: float) -> None:
    way = PartEncoding.of(Encoding(24), {"params": 1, "more": 1002}, bounds)
    vector, ring = np.array([1e-3, 1e5, -1e5, *[0] * 1000]), way.ring(9)
    words = [way.encode(vector, 1, 1, ring, bytes([seed] * 32)) for seed in range(9)]
    mean = way.decode(np.sum(words, axis=0, dtype=ring.dtype), 9).vector
    assert ring.bits == bits and not mean[3:].any()
    assert mean == pytest.approx(vector, abs=error) and mean[0] == pytest.approx(1e-3, abs=1e-6)


def test_a_part_that_is_cut_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def bound(**bounds: float) -> Tapped:
        monkeypatch.setattr(
            "p2pfl.algorithms.server.fednova.Payload", lambda model, **parts: Payload(model, **parts).bounded(**bounds)
        )
        return tapped("fednova", privacy="secagg", weights="equal")

    assert not bound(reach=100).troubles
    cut = bound(reach=2).troubles
    assert cut and all(isinstance(each, SumDistorted) and "'reach'" in each.fix for each in cut)
    for wrong in ({"reach": 0}, {"other": 1}):
        with pytest.raises(ConfigError, match=r"Payload\.bounded"):
            bound(**wrong)


@pytest.mark.parametrize("name", ["ifca", "fedex"])
def test_parts_that_one_client_may_fill_alone_are_refused(name: str) -> None:
    with pytest.raises(ConfigError, match=r"course\.privacy.*one client"):
        tapped(name, privacy="secagg")
