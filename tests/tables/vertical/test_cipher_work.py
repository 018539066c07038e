"""Encryption takes virtual time, is prepared while a party waits, and changes no model."""

import os
import threading
from typing import Any

import pytest

from p2pfl.compute.job import CipherJob
from p2pfl.compute.processes import Processes
from p2pfl.course.build import prepare
from p2pfl.course.building.notes import privacy_notes
from p2pfl.course.config import Config, from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.crypto.ciphertexts import Sealer

pytest.importorskip("sklearn", reason="pip install scikit-learn")
NAMES = ["vertical-boost", "vertical-logistic"]


def course(name: str, speed: float = 5.0, **settings: Any) -> Config[Any]:
    limits = {"rows_per_column": 0} if name == "vertical-logistic" else {}
    tables = {
        "course": {"name": name, "rounds": 2, "key_bits": 768, "insecure_keys": True, **limits, **settings},
        "topology": {"n": 2},
        "data": {"source": "breast-cancer", "subsample": 0.2, "standardise": True},
        "partition": {"scheme": "columns"},
        "devices": {"examples_per_second": speed, "coordinator_examples_per_second": speed},
    }
    return from_mapping(tables)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_encryption_takes_virtual_time_and_short_noise_less_for_the_same_model(name: str) -> None:
    usual, fast, short = (
        simulate(prepare(each)) for each in (course(name), course(name, 50), course(name, short_noise=True))
    )
    assert usual.virtual_seconds > 5 * fast.virtual_seconds
    assert short.virtual_seconds < usual.virtual_seconds
    assert short.params.equal(usual.params) and fast.params.equal(usual.params)


def test_the_assumption_of_short_noise_is_stated() -> None:
    told = ["\n".join(privacy_notes(course(NAMES[0], short_noise=short))) for short in (False, True)]
    assert ["course.short_noise" in each for each in told] == [False, True]
    selecting = course(NAMES[0], short_noise=True, send="bins", select={"iv": 0.1})
    assert "course.short_noise" in "\n".join(privacy_notes(selecting))


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_noise_for_the_next_round_is_prepared_while_waiting(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    encrypt, ready, sealers = Sealer.encrypt, list[bool](), set[Sealer]()

    def watched(sealer: Sealer, number: int) -> int:
        ready.append(bool(sealer.prepared))
        sealers.add(sealer)
        return encrypt(sealer, number)

    monkeypatch.setattr(Sealer, "encrypt", watched)
    simulate(prepare(course(name)))
    assert len(ready) == 2 * 91 and sum(ready[91:]) > 45
    assert not sealers.pop().prepared, "none is made for a round that does not come"


@pytest.mark.sockets
async def test_keys_stay_in_this_process_and_off_the_event_loop() -> None:
    compute = Processes(1)
    try:
        process, thread = await compute.run(CipherJob(lambda: (os.getpid(), threading.get_ident()), 1))
    finally:
        await compute.close()
    assert process == os.getpid() and thread != threading.get_ident()
