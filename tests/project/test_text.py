"""Checks the libraries that write the product's TOML and its tables."""

import tomllib

from hypothesis import given
from hypothesis import strategies as st

from p2pfl.text import aligned, toml_value

texts = st.text() | st.text("\x00\x1b\x7f\n\t\"'\\[]a")
values = st.recursive(
    st.booleans() | st.integers() | st.floats(allow_nan=False) | texts,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=6,
)


@given(values)
def test_python_reads_each_value_back_from_one_line(value: object) -> None:
    written = toml_value(value)
    assert "\n" not in written
    assert tomllib.loads(f"value = {written}") == {"value": value}


def test_a_table_keeps_its_cells_and_has_one_line_for_each_row() -> None:
    rows = [("", "1.10", "x" * 300), ("a\nb", "007", "[bold]"), ("\x01", "", "")]
    assert aligned(rows) == [f"     1.10  {'x' * 300}", "a b  007   [bold]", ""]
    assert aligned([]) == []
