"""Large models take little memory, and give the same results as small ones would."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl.aggregators.mean import WeightedMean
from p2pfl.journal import disk
from p2pfl.journal.journal import Journal
from p2pfl.learn.compression import quantize
from p2pfl.learn.compression.settings import DownSpec
from tests.matrix.places import simulated
from tests.matrix.table import prepared
from tests.preloaded import PRODUCT


@pytest.mark.parametrize("values", ["float16", "bfloat16", "uniform", "qsgd", "sign"])
def test_blocks_give_the_same_bytes(values: str, monkeypatch: pytest.MonkeyPatch) -> None:
    spec, vector = DownSpec(values=values, bits=2, bucket=7), torch.arange(1003.0).sin()
    whole = spec.transform(len(vector), None)
    monkeypatch.setattr(quantize, "_BLOCK", 200)
    cut = spec.transform(len(vector), None)
    assert cut != whole and cut.schema == whole.schema
    sent, same = (each.encode(vector, {}, torch.Generator().manual_seed(0)).payload for each in (whole, cut))
    assert all(map(torch.equal, sent, same, strict=True))
    assert torch.equal(cut.decode(sent), whole.decode(sent))


@pytest.mark.parametrize("numpy", [False, True])
async def test_a_large_state_is_read_and_checked(numpy: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "LARGE_BYTES", 0)
    state = {"a": torch.ones(3, dtype=torch.uint8), "b": torch.eye(3), "c": torch.empty(0), "d": torch.tensor(4)}
    journal = Journal(disk.Folder(tmp_path), "run")
    await journal.keep("x", {name: each.numpy() if numpy else each for name, each in state.items()})
    found: Any = journal.kept("x")
    torch.testing.assert_close({name: torch.as_tensor(each) for name, each in found.items()}, state)
    (file,) = disk.Folder(tmp_path).names()
    content = (tmp_path / file).read_bytes()
    for damaged in (content[:-1] + b"?", *(content[:end] for end in range(0, len(content), 5))):
        (tmp_path / file).write_bytes(damaged)
        assert journal.kept("x") is None


def test_the_mean_overwrites_a_donated_vector() -> None:
    first, mean = torch.tensor([1.0]), WeightedMean("ab")
    mean.place("a", first, 2)
    mean.donate(first)
    mean.add("b", torch.tensor([4.0]), 1)
    assert mean.value() is first and first.item() == 2


@pytest.mark.slow
def test_initial_weights_on_disk_give_the_same_model(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    setup = prepared("fedavg", rounds=2)
    before, address = simulated(setup), setup.model.initial.data_ptr()
    setup.model.move_to_disk(tmp_path / "missing")
    assert "stay in memory" in caplog.text
    setup.model.move_to_disk(tmp_path)
    assert next(setup.model.module.parameters()).data_ptr() == setup.model.initial.data_ptr() != address
    assert simulated(setup) == before and not [*tmp_path.iterdir()]


FORKING_BENCHMARK = """
import multiprocessing, sys
from tests.benchmarks import large
fork = multiprocessing.get_context("fork")
multiprocessing.get_context = lambda method: fork  # so its nodes need not load torch
sys.exit(large.main())
"""


@pytest.mark.slow
@pytest.mark.sockets
@pytest.mark.preloaded(*PRODUCT)
@pytest.mark.skipif(sys.platform != "linux", reason="memory is read from /proc")
def test_neither_end_holds_a_third_model() -> None:
    command = [sys.executable, "-c", FORKING_BENCHMARK, "--gib", "0.125"]
    rows = subprocess.run(command, capture_output=True, text=True, check=True, timeout=600).stdout.splitlines()[-2:]
    assert all(1 < float(row.removesuffix("as it must be").split()[-1]) < 2.7 for row in rows), rows
