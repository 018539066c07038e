"""Examples that need more memory than there is."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from p2pfl.data.arrays.streams import Given
from p2pfl.data.on_disk import DiskRows, changed, scratch_folder
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError
from tests.preloaded import PRODUCT


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    return tmp_path


def test_rows_are_appended_and_leave_no_file_behind(folder: Path) -> None:
    rows = DiskRows()
    parts = [np.arange(6, dtype=np.float32).reshape(3, 2), np.ones((2, 2), np.float32)]
    for part in parts:
        rows.add(part)
    assert (len(rows), rows.bytes, rows.folder) == (5, 40, str(folder))
    found = rows.tensor()
    assert np.array_equal(found.numpy(), np.concatenate(parts))
    assert torch.equal(changed(found, lambda x: x * 2), found * 2)
    assert not [*folder.iterdir()]


def test_a_folder_that_cannot_be_written_to(monkeypatch: pytest.MonkeyPatch, folder: Path) -> None:
    monkeypatch.setenv("TMPDIR", str(folder / "none"))
    with pytest.raises(ConfigError, match=r"none cannot hold .*No such file.*set the environment variable TMPDIR"):
        DiskRows()
    monkeypatch.delenv("TMPDIR")
    assert Path(scratch_folder()).is_dir()


@pytest.mark.parametrize("standardise", ["auto", True])
def test_figures_of_data_on_disk_are_those_of_data_in_memory(standardise: bool | str) -> None:
    rng = np.random.default_rng(0)
    x, y = rng.normal(50, 9, (2000, 3)).astype(np.float32), rng.integers(0, 2, 2000)
    spec = DataSpec(standardise=standardise)  # type: ignore[arg-type]
    memory, disk = (load_dataset(spec, 0, Given(value, "load.py:f")) for value in ((x, y), iter([(x, y)])))
    assert (memory.on_disk, disk.on_disk) == (False, True)
    assert torch.allclose(memory.x, disk.x, atol=1e-5)


MANY = """
import resource
import numpy as np
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping

def held():
    lines = open("/proc/self/status").read().splitlines()
    return int(next(line for line in lines if line.startswith("VmData")).split()[1]) << 10

tables = {"course": {"name": "fedavg"}, "topology": {"n": 3}, "partition": {"scheme": "iid"}}
prepare(from_mapping({**tables, "data": {"source": "./load.py:few"}}))
resource.setrlimit(resource.RLIMIT_DATA, (held() + (150 << 20),) * 2)
setup = prepare(from_mapping({**tables, "data": {"source": "./load.py:many"}}))
assert setup.dataset.scaling is not None
print(setup.dataset.x.nbytes >> 20)
"""
LOAD = """
import numpy as np

def batches(count):
    for number in range(count):
        yield np.full((1000, 5000), 100 + number % 7, np.float32), np.arange(1000) % 2

def few(): return batches(1)
def many(): return batches(12)
"""


@pytest.mark.slow
@pytest.mark.preloaded(*PRODUCT)
@pytest.mark.skipif(sys.platform != "linux", reason="the limit is one of Linux")
def test_data_larger_than_the_memory_that_a_process_may_have(folder: Path) -> None:
    """240 MB of examples, of which the features are scaled, with 150 MB."""
    (folder / "load.py").write_text(LOAD)
    run = [sys.executable, "-c", MANY]
    found = subprocess.run(run, cwd=folder, capture_output=True, text=True, check=False)
    assert found.stdout.strip() == "228", found.stderr


@pytest.mark.slow
@pytest.mark.preloaded(*PRODUCT)
@pytest.mark.skipif(sys.platform != "linux", reason="the limit is one of Linux")
def test_a_full_disk(folder: Path) -> None:
    (folder / "load.py").write_text(LOAD)
    limited = MANY.replace("RLIMIT_DATA, (held() + (150 << 20),) * 2", "RLIMIT_FSIZE, (50 << 20,) * 2")
    found = subprocess.run([sys.executable, "-c", limited], cwd=folder, capture_output=True, text=True, check=False)
    said = found.stderr.strip().splitlines()[-1]
    assert f"the folder {folder} cannot hold a temporary file of 0.1 GB (File too large); free some space" in said
