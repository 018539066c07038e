import sys
from typing import Any

import numpy as np
import pytest
import safetensors.torch
import torch
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import JournalError
from p2pfl.journal.state import State, dump, parse
from p2pfl.sums.vectors import vector_hash

names = st.text(min_size=1, max_size=20)
tensors = st.lists(st.floats(width=32), max_size=20).map(torch.tensor)
plain = st.integers(-(2**62), 2**62) | st.floats(allow_nan=False, allow_infinity=False) | st.text(max_size=20)
states = st.dictionaries(names, tensors | plain, max_size=6)


def same(a: State, b: State) -> bool:
    def equal(x: object, y: object) -> bool:
        if isinstance(x, torch.Tensor) and isinstance(y, torch.Tensor):
            return x.dtype == y.dtype and x.shape == y.shape and x.numpy().tobytes() == y.numpy().tobytes()
        return type(x) is type(y) and x == y

    return a.keys() == b.keys() and all(equal(a[name], b[name]) for name in a)


def whole(state: State, about: object = None) -> bytes:
    return b"".join(dump(state, about))


@pytest.mark.slow
@given(states, st.integers() | st.lists(st.text()))
def test_what_was_dumped_comes_back(state: State, about: object) -> None:
    found, told = parse(whole(state, about))
    assert same(found, state)
    assert told == about


@pytest.mark.slow
@given(states.filter(bool), st.data())
def test_one_turned_bit_is_noticed(state: State, data: st.DataObject) -> None:
    content = bytearray(whole(state))
    bit = data.draw(st.integers(0, 8 * len(content) - 1))
    content[bit // 8] ^= 1 << (bit % 8)
    try:
        found, _ = parse(bytes(content))
    except JournalError:
        return
    assert same(found, state)  # white space in a header, or the order of what is in it


@given(states, st.data())
def test_a_torn_file_is_noticed(state: State, data: st.DataObject) -> None:
    content = whole(state)
    with pytest.raises(JournalError):
        parse(content[: data.draw(st.integers(0, len(content) - 1))])


def test_arrays_of_numpy_come_back_as_such() -> None:
    arrays = {"a": np.arange(6, dtype="<f4").reshape(2, 3).T, "b": np.array(1.5), "c": np.arange(0)}
    found, _ = parse(whole({**arrays, "d": 4}))
    assert found.pop("d") == 4
    for name, array in found.items():
        assert isinstance(array, np.ndarray)
        assert array.dtype == arrays[name].dtype
        assert np.array_equal(array, arrays[name])


def test_a_node_without_torch_passes_over_what_needs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    content = whole({"a": torch.ones(2)})
    monkeypatch.setitem(sys.modules, "torch", None)
    with pytest.raises(JournalError, match="it was written with torch, which is not installed"):
        parse(content)


def test_tensors_in_one_memory_are_told_apart() -> None:
    shared = torch.arange(6.0)
    found, _ = parse(whole({"a": shared, "b": shared[2:], "c": shared.view(2, 3)}))
    assert same(found, {"a": shared, "b": shared[2:].clone(), "c": shared.view(2, 3).clone()})


@pytest.mark.parametrize("kind", [torch.bfloat16, torch.float16, torch.int64, torch.uint8, torch.bool])
def test_every_kind_of_number(kind: torch.dtype) -> None:
    tensor = torch.tensor([1, 0, 1], dtype=kind)
    found, _ = parse(whole({"a": tensor}))
    assert isinstance(found["a"], torch.Tensor)
    assert found["a"].dtype == kind
    assert torch.equal(found["a"], tensor)


def test_the_library_reads_what_was_dumped() -> None:
    arrays = {"b": torch.arange(6.0).view(2, 3).T, "a": torch.tensor([True]), "c": torch.tensor(1, dtype=torch.int64)}
    found = safetensors.torch.load(whole({**arrays, "d": 4}))
    assert found.keys() == arrays.keys()
    assert all(torch.equal(found[name], arrays[name]) for name in arrays)


@pytest.mark.parametrize("array", [torch.arange(9.0), np.arange(9.0)], ids=["torch", "numpy"])
def test_arrays_are_not_copied(array: Any) -> None:
    _, raw = dump({"a": array})
    assert np.shares_memory(np.frombuffer(raw, np.uint8), np.asarray(array))


def test_a_known_hash_is_trusted_in_writing_and_checked_in_reading() -> None:
    array = np.arange(9.0)
    hashes = {"a": vector_hash(array)}
    assert np.array_equal(parse(b"".join(dump({"a": array}, None, hashes)))[0]["a"], array)
    array[0] = 1.0
    with pytest.raises(JournalError, match="checksum"):
        parse(b"".join(dump({"a": array}, None, hashes)))
