"""CIFAR's batches are read in every published format."""

import pickle  # noqa: TID251 - writes the files to read
from pathlib import Path

import numpy as np
import pytest

from p2pfl.data.dataset import Dataset
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError

PIXELS = np.random.default_rng(1).integers(0, 255, (6, 3072), np.uint8)
LABELS = [2, 0, 1, 1, 0, 2]
NAMES = ["airplane", "bird", "cat"]


def save(folder: Path, protocol: int, *, key: type = bytes) -> None:
    def dump(name: str, **members: object) -> None:
        named = {key(member, "ascii") if key is bytes else member: value for member, value in members.items()}
        (folder / name).write_bytes(pickle.dumps(named, protocol))

    folder.mkdir(parents=True, exist_ok=True)
    dump("data_batch_1", data=PIXELS[:2], labels=LABELS[:2], batch_label=b"training batch 1 of 2")
    dump("data_batch_2", data=PIXELS[2:4], labels=np.array(LABELS[2:4]))
    dump("test_batch", data=PIXELS[4:], labels=LABELS[4:])
    dump("batches.meta", label_names=[name.encode() for name in NAMES], num_vis=3072)


def check(found: Dataset, classes: tuple[str, ...] = tuple(NAMES)) -> None:
    assert (found.classes, found.y.tolist(), len(found.train), len(found.test)) == (classes, LABELS, 4, 2)
    np.testing.assert_array_equal((found.x * 255).round().numpy(), PIXELS.reshape(-1, 3, 32, 32))


@pytest.mark.slow
@pytest.mark.parametrize("protocol", range(2, 6))
@pytest.mark.parametrize("key", [bytes, str])
def test_batches_of_cifar_10(tmp_path: Path, protocol: int, key: type) -> None:
    save(tmp_path / "cifar-10-batches-py", protocol, key=key)
    check(load_dataset(DataSpec(source=str(tmp_path / "cifar-10-batches-py"))))
    check(load_dataset(DataSpec(source=str(tmp_path))))


def test_one_batch_for_each_host(tmp_path: Path) -> None:
    save(tmp_path, 4)
    (tmp_path / "data_batch_2").write_bytes(pickle.dumps({"data": PIXELS, "labels": LABELS}))
    found = load_dataset(DataSpec(source=str(tmp_path / "data_batch_2"), labels=tuple(NAMES[::-1])))
    assert (found.y.tolist(), found.classes) == ([2 - label for label in LABELS], ("cat", "bird", "airplane"))
    assert len(found.test) == 1


def test_binary_batches(tmp_path: Path) -> None:
    rows = np.concatenate([np.array(LABELS, np.uint8)[:, None], PIXELS], 1)
    (tmp_path / "data_batch_1.bin").write_bytes(rows[:4].tobytes())
    (tmp_path / "test_batch.bin").write_bytes(rows[4:].tobytes())
    check(load_dataset(DataSpec(source=str(tmp_path))), ("0", "1", "2"))
    (tmp_path / "batches.meta.txt").write_text("\n".join([*NAMES, ""]))
    check(load_dataset(DataSpec(source=str(tmp_path))))
    (tmp_path / "test_batch.bin").write_bytes(b"cut off")
    with pytest.raises(ConfigError, match=r"test_batch.bin does not hold whole images of CIFAR-10"):
        load_dataset(DataSpec(source=str(tmp_path)))


def test_cifar_100(tmp_path: Path) -> None:
    for name, part in (("train", slice(4)), ("test", slice(4, 6))):
        members = {b"data": PIXELS[part], b"fine_labels": LABELS[part], b"coarse_labels": [0] * 6}
        (tmp_path / name).write_bytes(pickle.dumps(members, 2))
    (tmp_path / "meta").write_bytes(pickle.dumps({b"fine_label_names": NAMES, b"coarse_label_names": ["all"]}, 2))
    check(load_dataset(DataSpec(source=str(tmp_path))))


def test_batches_that_are_none(tmp_path: Path) -> None:
    (tmp_path / "data_batch_1").write_bytes(pickle.dumps({"data": PIXELS, "labels": LABELS[:3]}))
    with pytest.raises(ConfigError, match=r"data_batch_1 has data of shape \(6, 3072\) and labels of shape \(3,\)"):
        load_dataset(DataSpec(source=str(tmp_path)))
    (tmp_path / "data_batch_1").write_bytes(pickle.dumps([1]))
    with pytest.raises(ConfigError, match="data_batch_1 does not hold a dict"):
        load_dataset(DataSpec(source=str(tmp_path)))
