"""Small files that stand for too much are refused by name. Ordinary ones are read."""

import gzip
import io
import json
import pickle  # noqa: TID251 - writes the files to read
import struct
import subprocess
import sys
import zipfile
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch

from p2pfl.data import limits
from p2pfl.data.files import read_npz
from p2pfl.data.limits import SizeLimit, unpacked, within_memory
from p2pfl.data.published.pickled import as_table, read_pickle
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError
from tests.data import test_files
from tests.data.published import test_planetoid

MIB = 1 << 20


@pytest.fixture
def small_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let files grow to 1 MiB, so that the tests need little time and memory."""
    monkeypatch.setattr(limits, "_ANY_FILE", MIB)
    monkeypatch.setattr(limits, "_MAX_GROWTH", 1)


def refusal(source: Path, **options: str) -> str:
    """The sentence that refuses a source. It has a fix, and names the source, which is left out here."""
    with pytest.raises(ConfigError) as raised:
        load_dataset(DataSpec(source=str(source), **options))  # type: ignore[arg-type]  # the class checks them
    sentence = str(raised.value)
    assert str(source) in sentence and "; " in sentence and "\n" not in sentence
    return sentence.replace(str(source), "")


def written(path: Path, content: bytes) -> Path:
    path.write_bytes(gzip.compress(content) if path.suffix == ".gz" else content)
    return path


@pytest.mark.parametrize(
    ("size", "memory", "allowed"),
    [(1, 1 << 40, 2048), (10, 1 << 40, 5000), (1, 3000 * MIB, 1000), (100, 3000 * MIB, 1600)],
)
def test_the_limit_follows_the_file_and_the_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, memory: int, allowed: int
) -> None:
    monkeypatch.setattr(limits, "_memory_bytes", lambda: memory)
    with (tmp_path / "a").open("wb") as file:
        file.truncate(size * MIB)
    assert SizeLimit.of(tmp_path / "a").max_bytes == SizeLimit.of(tmp_path).max_bytes == allowed * MIB


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces ulimit -v")
def test_ulimit_lowers_the_limit(tmp_path: Path) -> None:
    program = (
        "import pathlib, resource; from p2pfl.data.limits import SizeLimit; "
        "resource.setrlimit(resource.RLIMIT_AS, (600 << 20,) * 2); print(SizeLimit.of(pathlib.Path('none')).max_bytes)"
    )
    said = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout
    assert 100 * MIB < int(said) < 200 * MIB


def test_a_large_file_is_unpacked_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "_KEPT", MIB)
    content = bytes(range(251)) * 10_000
    assert unpacked(written(tmp_path / "a.gz", content)) == content


@pytest.mark.slow
def test_a_repetitive_table_of_a_million_rows_is_read(tmp_path: Path) -> None:
    path = written(tmp_path / "a.csv.gz", b"a,label\n" + b"1,x\n2,y\n" * 500_000)
    assert len(load_dataset(DataSpec(source=str(path))).x) == 1_000_000


@pytest.mark.slow
@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize(
    ("name", "start", "piece", "times", "cause"),
    [
        ("a.csv.gz", b"a,label\n", b"1,x\n", MIB, "unpacks"),
        ("a.csv.gz", b"a,label\n", b"1,x\n", 50_000, "cells"),
        ("a.csv.gz", b"a,label\n", b"y" * 1000 + b",x\n", 500, "bytes of text"),
        ("a.jsonl.gz", b"", b'{"label":1}\n', 100_000, "unpacks"),
        ("train-images-idx3-ubyte.gz", struct.pack(">HBB3I", 0, 8, 3, 2, 1024, 1024), b"\0", 2 * MIB, "unpacks"),
    ],
    ids=["bytes", "cells", "text", "json", "idx"],
)
def test_gzip_that_grows_too_much(
    tmp_path: Path, name: str, start: bytes, piece: bytes, times: int, cause: str
) -> None:
    path = written(tmp_path / name, start + piece * times)
    assert cause in refusal(tmp_path if "idx" in name else path)


@pytest.mark.slow
@pytest.mark.usefixtures("small_limit")
def test_categories_that_make_too_many_features(tmp_path: Path) -> None:
    rows = b"".join(b"v%d,x\n" % (row // 2) for row in range(1000))
    assert "data.drop" in refusal(written(tmp_path / "a.csv", b"a,label\n" + rows))


def test_empty_lines_are_not_filled_up_to_a_wide_header(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("polars.read_csv")
    path = written(tmp_path / "a.csv", b"a,b,c,label\n" + b"1,2,3,x\n4,5,6,y\n" * 5 + b"\n" * 100)
    assert len(load_dataset(DataSpec(source=str(path))).x) == 10


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("a.json.gz", b" " * 2 * MIB, "unpacks"),
        ("a.json.gz", b"[" + b"[]," * 20_000 + b"[]]", "values"),
        ("a.csv.gz", b"prompt,answer\n" + b"a,b\n" * 10_000, "values"),
        ("a.jsonl.gz", b'{"answer":"a","prompt":"' + b"a " * 50_000 + b'"}', "characters"),
        ("a.json", b'[{"messages":' + b'{"a":' * 1000 + b"1" + b"}" * 1001 + b"]", "a list belongs|nested"),
    ],
    ids=["bytes", "values", "table", "text", "depth"],
)
def test_instructions(tmp_path: Path, name: str, content: bytes, cause: str) -> None:
    sentence = refusal(written(tmp_path / name, content), task="language", tokenizer=str(tmp_path))
    assert any(words in sentence for words in cause.split("|"))


@pytest.mark.usefixtures("small_limit")
def test_a_text_too_long_for_a_tokenizer(tmp_path: Path) -> None:
    path = written(tmp_path / "a.csv.gz", b"text,label\n" + b"a" * 50_000 + b",x\n")
    assert "characters" in refusal(path, text="text", tokenizer=str(tmp_path))


@pytest.mark.parametrize(
    ("train", "test"), [((0, 2**32 - 1, 2**32 - 1), (0, 1, 1)), ((0, 2, 2), (0, 2, 2)), ((1, 2, 2), (1, 1, 1))]
)
def test_idx_files_of_impossible_shapes(tmp_path: Path, train: tuple[int, ...], test: tuple[int, ...]) -> None:
    for part, (n, height, width) in (("train", train), ("t10k", test)):
        images = struct.pack(">HBB3I", 0, 8, 3, n, height, width) + bytes(n * height * width)
        written(tmp_path / f"{part}-images-idx3-ubyte", images)
        written(tmp_path / f"{part}-labels-idx1-ubyte", struct.pack(">HBBI", 0, 8, 1, n) + bytes(n))
    refusal(tmp_path)


@pytest.mark.usefixtures("small_limit")
def test_an_npz_file_that_grows_too_much_is_read_without_compression(tmp_path: Path) -> None:
    x, y = np.zeros((1000, 1000), np.float32), np.arange(1000) % 2
    np.savez_compressed(tmp_path / "a.npz", x=x, y=y)
    assert "numpy.savez" in refusal(tmp_path / "a.npz")
    np.savez(tmp_path / "a.npz", x=x, y=y)
    assert read_npz(tmp_path / "a.npz")["x"].shape == x.shape


@pytest.mark.parametrize(
    "header",
    [
        b"{'descr': '<f4', 'fortran_order': False, 'shape': (1000000000000, 0)}",
        b"{'descr': '<U0', 'fortran_order': False, 'shape': (10,)}",
        b"{'descr': (), 'fortran_order': False, 'shape': ()}",
        b"{[]: 1}",
        b"(" * 5000,
        b"-" * 9000 + b"1",
    ],
    ids=["empty", "no-width", "no-type", "key", "brackets", "signs"],
)
def test_impossible_npy_headers(tmp_path: Path, header: bytes) -> None:
    with pytest.raises(ConfigError, match=r"a\.npz"):
        read_npz(test_files.npz(tmp_path / "a.npz", header, b""))


def test_npz_with_a_compression_that_has_no_bound(tmp_path: Path) -> None:
    array = io.BytesIO()
    np.save(array, np.zeros(3))
    with zipfile.ZipFile(tmp_path / "a.npz", "w", zipfile.ZIP_BZIP2) as archive:
        archive.writestr("x.npy", array.getvalue())
    assert "compression" in refusal(tmp_path / "a.npz")


@pytest.mark.parametrize(
    ("operations", "cause"),
    [
        (b")" + b"\x85" * 100, "nested"),
        (b"(" * 100 + b"t" * 100, "nested"),
        (b"]" * 100 + b"a" * 99, "nested"),
        (b"}K\1" * 100 + b"N" + b"s" * 100, "nested"),
        (b"N" * 101 + b"R" * 100, "nested"),
        (b"NNR" * 100 + b"b" * 99, "nested"),
        (b"]q\0h\0a", "nested"),
        (b")" + b"\x85" * 40 + b"q\0h\0" + b"\x85" * 40 + b"\x86", "nested"),
        (b"})\x85Ns", "key"),
        (b"}\x8a\x09" + b"\1" * 9 + b"Ns", "key"),
        (b"K\1" + b"q\0h\0\x86" * 50, "same values"),
        (b"U\1a" + b"q\0h\0\x93" * 20, "name"),
    ],
    ids=["tuple", "marks", "list", "dict", "call", "state", "cycle", "memo", "key", "hash", "doubled", "name"],
)
def test_pickles_that_nest_or_multiply(tmp_path: Path, operations: bytes, cause: str) -> None:
    path = written(tmp_path / "data_batch_1", b"\x80\x04" + operations + b".")
    assert cause in refusal(path)


def test_labels_of_cifar_that_are_texts_do_not_become_an_array(tmp_path: Path) -> None:
    batch = {"data": np.zeros((2, 3072), np.uint8), "labels": ["a" * 1000, "b"]}
    assert "array of numbers" in refusal(written(tmp_path / "data_batch_1", pickle.dumps(batch)))


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize(
    ("part", "content"),
    [("test.index", b"6\n100000\n"), ("test.index", b"6\n" + b"9" * 30), ("graph", pickle.dumps({0: [10**30]}))],
)
def test_huge_numbers_of_nodes(tmp_path: Path, part: str, content: bytes) -> None:
    written(test_planetoid.write(tmp_path) / f"ind.tiny.{part}", content)
    refusal(tmp_path)


@pytest.mark.usefixtures("small_limit")
def test_sparse_matrices_that_stand_for_too_much(tmp_path: Path) -> None:
    path = written(tmp_path / "allx", test_planetoid.unpacked("allx"))
    wide, long = read_pickle(path), read_pickle(path)
    wide.state["_shape"] = (4, MIB)
    with pytest.raises(ConfigError, match="allx has a matrix"):
        as_table(path, wide)
    long.state["indptr"] = read_pickle(written(tmp_path / "cuts", pickle.dumps(np.array([0, 1, 2, 3, 1 << 50]))))
    with pytest.raises(ConfigError, match="allx holds an invalid"):
        as_table(path, long)


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize(("user", "label", "number"), [("a" * 1000, "b", 1), ("a", "b" * 1000, 1), ("a", 1, 10**400)],
                         ids=["user", "label", "number"])  # fmt: skip
def test_leaf_with_one_huge_value(tmp_path: Path, user: str, label: object, number: int) -> None:
    users = {user: {"x": [[number]] + [[1]] * 999, "y": [label] + [0] * 999}}
    refusal(written(tmp_path / "a.json", json.dumps({"user_data": users}).encode()))


@pytest.mark.usefixtures("small_limit")
def test_an_image_with_too_many_pixels(tmp_path: Path) -> None:
    image = pytest.importorskip("PIL.Image", reason="pip install pillow")
    (tmp_path / "cat").mkdir()
    image.new("1", (1000, 1000)).save(tmp_path / "cat" / "a.png")
    assert "a.png has 1,000 x 1,000 pixels" in refusal(tmp_path)


@pytest.mark.parametrize("allocate", [np.ones, torch.ones, bytearray])
def test_lack_of_memory_names_the_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, allocate: Callable[[int], object]
) -> None:
    monkeypatch.setattr("p2pfl.data.sources.read_npz", lambda _: allocate(1 << 58))
    assert "memory" in refusal(written(tmp_path / "a.npz", b""))


def test_other_errors_stay_what_they_are() -> None:
    with pytest.raises(RuntimeError), within_memory("a"):
        torch.ones(2) @ torch.ones(3)
