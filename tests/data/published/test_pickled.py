"""Pickles are read as data: their code never runs, and damage is reported."""

import os
import pickle  # noqa: TID251 - writes the files to read, and shows what unpickling them would do
from pathlib import Path
from typing import Literal

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.data.published.pickled import as_array, as_table, read_pickle
from p2pfl.errors import ConfigError
from tests.data.published.test_planetoid import unpacked


def read(tmp_path: Path, content: bytes) -> object:
    path = tmp_path / "some.pickle"
    path.write_bytes(content)
    return read_pickle(path)


class Harm:
    """Creates a folder when it is unpickled."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def __reduce__(self) -> tuple[object, ...]:
        return os.mkdir, (str(self.folder),)


plain = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**31), 2**31 - 1),
    lambda inner: (
        st.lists(inner) | st.dictionaries(st.integers(0, 99), inner) | st.tuples(inner) | st.lists(inner).map(tuple)
    ),
    max_leaves=20,
)


@pytest.mark.slow
@given(plain, st.integers(2, 5))
def test_lists_dicts_and_numbers_are_what_they_were(
    tmp_path_factory: pytest.TempPathFactory, value: object, protocol: int
) -> None:
    assert read(tmp_path_factory.getbasetemp(), pickle.dumps(value, protocol)) == value


@given(
    st.binary() | st.text() | st.floats(allow_nan=False) | st.integers(-(2**70), 2**70),
    st.integers(2, 5),
)
def test_text_bytes_and_large_numbers(tmp_path_factory: pytest.TempPathFactory, value: object, protocol: int) -> None:
    found = read(tmp_path_factory.getbasetemp(), pickle.dumps([value, value], protocol))
    assert found == [value.decode("latin-1") if isinstance(value, bytes) else value] * 2


@pytest.mark.parametrize("protocol", range(2, 6))
@pytest.mark.parametrize("order", ["C", "F"])
def test_arrays_of_python_3(tmp_path: Path, protocol: int, order: Literal["C", "F"]) -> None:
    array = np.array([[1, 2, 300], [4, 5, 6]], ">i4", order=order)
    np.testing.assert_array_equal(as_array(tmp_path, read(tmp_path, pickle.dumps(array, protocol))), array)


def test_arrays_of_python_2(tmp_path: Path) -> None:
    table = as_table(tmp_path, read(tmp_path, unpacked("allx")))
    assert table.tolist() == [[1, 0, 0], [0, 2, 0], [0, 0, 3], [4, 0, 5]]
    assert as_array(tmp_path, read(tmp_path, unpacked("ty"))).tolist() == [[0, 1], [1, 0]]


def test_nothing_that_a_pickle_names_is_called(tmp_path: Path) -> None:
    folder = tmp_path / "harmed"
    harm = pickle.dumps(Harm(folder), 2)
    with pytest.raises(ConfigError, match="should hold an array of numbers"):
        as_array(tmp_path, read(tmp_path, harm))
    assert not folder.exists()
    pickle.loads(harm)
    assert folder.exists(), "it would have"


@pytest.mark.slow
@given(st.data())
def test_damage_is_told_in_one_way(tmp_path_factory: pytest.TempPathFactory, data: st.DataObject) -> None:
    content = bytearray(unpacked("tx"))
    for _ in range(data.draw(st.integers(1, 3))):
        content[data.draw(st.integers(0, len(content) - 1))] = data.draw(st.integers(0, 255))
    folder = tmp_path_factory.getbasetemp()
    try:
        as_table(folder, read(folder, bytes(content)))
    except ConfigError as error:
        assert "\n" not in str(error)
