import threading
from collections.abc import Iterator
from dataclasses import replace

import numpy as np
import pytest
import torch
from blake3 import blake3

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import from_mapping
from p2pfl.errors import ConfigError, RemoteProtocolError
from p2pfl.learn.compression.settings import CompressSpec, UpSpec
from p2pfl.learn.noise.distributed import Distributed
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.node import Node
from p2pfl.privacy.account import Account
from p2pfl.privacy.ledger import PrivacyLedger
from p2pfl.privacy.plan import shared_plan
from p2pfl.privacy.spec import PrivacySpec
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.privacy_names import PRIVACY
from p2pfl.rounds.secure.session import SecAggContext, SessionInput, distributed
from p2pfl.rounds.secure_settings import SecAggSpec
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import averaging
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.secagg import AggregationSession
from p2pfl.sums.vectors import digest, tensors_of, words_of
from p2pfl.system.offload import unhurried
from p2pfl.topology.families import build
from p2pfl.wire.tensor import Tensors
from tests.rounds.kit import Played

CONSISTENT = PRIVACY[2]


def place(course: str = "fedavg", n: int = 6, **settings: object) -> SeatContext:
    chosen = ALGORITHMS[course].settings(privacy=CONSISTENT, **settings)
    played = Played(FEDAVG, FedAvgSettings(), build("star", 3))
    return SeatContext(0, build("star", n), played.learner(0), chosen)


def secrecy(**settings: object) -> SecAggContext:
    at = place(**settings)
    return SecAggContext.of(at, averaging(at.learner))


@pytest.mark.parametrize("name", ["fedbuff"])
def test_courses_whose_updates_are_not_summed_in_rounds_refuse_it(name: str) -> None:
    with pytest.raises(ConfigError, match=r"course.privacy is"):
        from_mapping({"course": {"name": name, "privacy": "secagg"}})


def test_entries_of_a_clients_own_choice_do_not_go_with_it() -> None:
    with pytest.raises(ConfigError, match=r"compress\.up\.select.*course\.privacy"):
        FEDAVG.play(replace(place(), compress=CompressSpec(UpSpec(select="top-k"))))


@pytest.mark.parametrize(
    ("n", "settings", "sentence"),
    [
        (3, {}, "can finish with 2 sites"),
        (11, {"fraction": 0.2}, "can finish with 2 sites"),
        (11, {"quorum": 0.2}, "can finish with 2 sites"),
        (1001, {}, "asks 1000 sites; .* at most 600"),
        (101, {"secagg": SecAggSpec(adversaries=0.4, dropouts=0.4)}, "too much for 100 sites"),
    ],
)
def test_cohorts_that_cannot_be(n: int, settings: dict[str, object], sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        FEDAVG.play(place(n=n, **settings))


@pytest.mark.slow
def test_terms_are_those_of_the_course() -> None:
    one = secrecy(n=6)
    assert one.terms == secrecy(n=6).terms and one.terms.resilience.active
    assert one.terms.most_clients == 5 and one.size == one.strategy.up.numel + 10 + 7  # biases; count, weight and loss
    others = [secrecy(n=7), secrecy(weights="equal"), secrecy(secagg=SecAggSpec(clip=1.0))]
    assert all(other.terms.digest != one.terms.digest for other in others)


def test_noise_is_counted_on_from_the_quorum_that_is_there_and_honest() -> None:
    spec = PrivacySpec("ddp", clip=0.5, noise_multiplier=2.0)
    settings = FedAvgSettings(
        fraction=0.8, quorum=0.5, privacy="secagg", secagg=SecAggSpec(bits=20, dropouts=0.2, adversaries=0.1)
    )
    found = distributed(settings, spec, 20, 100, 2.0)
    assert found == Distributed(100, 8, 0.5, 2.0, 20, 0.2, 0.1)
    assert found.local_variance == pytest.approx(1.0 / 6)  # of 8, 5.6 are counted on


def noisy(seat: int, session_of: str = "nonce") -> tuple[SecAggContext, AggregationSession]:
    at = place(n=6, weights="equal", secagg=SecAggSpec(bits=24, dropouts=0.2))
    spec = PrivacySpec("ddp", clip=1.0, noise_multiplier=1e-4)
    numel = at.learner.model.layout.numel
    plan = shared_plan(spec, 5, 10, lambda z: distributed(at.settings, spec, 5, numel, z))
    at = replace(at, seat=seat, privacy=spec, account=Account(PrivacyLedger("data"), plan))
    found = SecAggContext.of(at, replace(averaging(at.learner), relative=True))
    return found, AggregationSession("run", 0, session_of, "model", found.terms)


@pytest.mark.slow
async def test_clients_and_coordinator_turn_by_what_the_session_tells_all() -> None:
    """Five sums of one update, in the clear, decoded by the server of this session, and of another."""
    (secrecy, session), update = noisy(1), torch.linspace(-0.01, 0.01, noisy(1)[0].strategy.up.numel)
    total = np.zeros(secrecy.size, dtype=secrecy.terms.ring.dtype)
    for seat in range(5):
        words = np.empty_like(total)
        given = SessionInput(update, 1.0, 0.7, secrecy.seed(SimulatedSigner(f"seat{seat:07d}", "")))
        for _ in secrecy.encoding(words, given, session):
            pass
        total += words
    server, same = noisy(0)
    base = torch.ones_like(update)
    assert np.allclose((await server.mean(total, 5, same, b"", base)).vector, base + update, atol=1e-4)
    _, other = noisy(0, "another")
    assert not np.allclose((await server.mean(total, 5, other, b"", base)).vector, base + update, atol=5e-3)
    assert not secrecy.strategy.reference(update).any()
    assert server.terms.digest == secrecy.terms.digest


def test_noise_does_not_follow_from_what_a_node_draws_its_keys_from() -> None:
    (secrecy, _), signer = noisy(1), SimulatedSigner("seat0000001", "")
    again = SimulatedSigner("seat0000001", "")
    assert secrecy.seed(signer) != secrecy.seed(again)
    plain = SecAggContext.of(place(), averaging(place().learner))
    assert plain.seed(signer) == plain.seed(again)


def test_a_weight_is_the_number_of_examples_up_to_the_courses_bound() -> None:
    one = secrecy(secagg=SecAggSpec(most_examples=10))
    assert [one.weight(count) for count in (0, 5, 10, 50)] == [0, 5, 10, 10]
    assert secrecy().weight(10_000_000) == 10_000_000
    assert secrecy(weights="equal").weight(3) == 1.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clients", "bits", "word"),
    [(4, 0, 32), (4, 8, 16), (4, 16, 16), (4, 17, 32), (64, 16, 16), (65, 16, 32), (128, 9, 16), (129, 9, 32)],
)
def test_words_have_16_bits_in_a_small_course_and_where_the_sum_fits(clients: int, bits: int, word: int) -> None:
    assert secrecy(n=clients + 1, secagg=SecAggSpec(bits=bits)).terms.ring.bits == word


def test_an_open_course_has_words_of_16_bits_whatever_its_limit() -> None:
    at = replace(place(secagg=SecAggSpec(bits=16)), least=6)
    terms = SecAggContext.of(at, averaging(at.learner)).terms
    assert (terms.most_clients, terms.ring.bits) == (256, 16)


@pytest.mark.parametrize("bits", [16, 24])
def test_masked_updates_travel_as_they_are(bits: int) -> None:
    one = secrecy(n=400, secagg=SecAggSpec(bits=bits))
    words = np.arange(one.size).astype(one.terms.ring.dtype) * 12345
    assert np.array_equal(words_of(tensors_of(words), one.terms.ring, one.size), words)
    other = Tensors(one.schema[:0], ())
    with pytest.raises(RemoteProtocolError, match="the agreed tensors"):
        words_of(other, one.terms.ring, one.size)


async def test_heavy_work_goes_on_beside_the_loop() -> None:
    """Its first step is done at once: most of it has no more, and a thread would take longer."""
    done: list[tuple[int, bool]] = []

    def steps(count: int) -> Iterator[None]:
        for step in range(count):
            done.append((step, threading.current_thread() is threading.main_thread()))
            yield

    await unhurried(steps(100))
    assert done == [(step, step == 0) for step in range(100)]
    await unhurried(steps(0))
    with pytest.raises(ZeroDivisionError):
        await unhurried(step for step in (None, None, 1 / 0))
    assert len(done) == 100


async def test_a_digest_is_that_of_the_bytes() -> None:
    words = np.arange(1_000_000, dtype="<u4")
    expected = blake3(words.tobytes(), derive_key_context="p2pfl masked update")
    assert await digest(words) == expected.digest()


def test_who_cannot_sign_has_no_part_in_it() -> None:
    with pytest.raises(ConfigError, match=r"a masked sum needs signatures, and .* cannot sign"):
        signer_of(Node(transport=MemoryNetwork().transport("a")))
