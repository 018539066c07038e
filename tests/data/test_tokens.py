"""Rows of tokens, from a tokenizer by words."""

import sys
from itertools import chain, pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.data.tokens import PADDING, Passages, token_rows
from p2pfl.errors import ConfigError, MissingPackage
from tests.learn.kit import SPECIAL, VOCABULARY, WORDS, save_tokenizer


@pytest.fixture(scope="module")
def words(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(save_tokenizer(tmp_path_factory.mktemp("words")))


def numbers(text: str) -> list[int]:
    return [len(SPECIAL) + WORDS.index(word) for word in text.split()]


def test_a_text_to_be_classified_is_marked_cut_and_padded(words: str) -> None:
    short, long = token_rows(words, ["to be", "to be or not to be"], 6).tolist()
    assert short == [2, *numbers("to be"), 3, PADDING, PADDING]
    assert long == [2, *numbers("to be or not"), 3]


@pytest.mark.slow
@given(st.lists(st.lists(st.sampled_from(WORDS), max_size=20), min_size=1, max_size=4), st.integers(1, 6))
def test_every_token_but_the_first_of_a_part_is_named_once(words: str, texts: list[list[str]], window: int) -> None:
    texts.append(["to", "be"])
    found = Passages.of(words, [" ".join(text) for text in texts], window, 0.25)
    assert found.vocabulary == VOCABULARY
    assert found.tokens.shape[1] == window + 1
    for number, text in enumerate(texts):
        cut = len(text) - round(0.25 * len(text))
        for late, part in enumerate((text[:cut], text[cut:])):
            rows = found.tokens[(found.text == number) & (found.late == bool(late))].tolist()
            named = [token for token in chain.from_iterable(row[1:] for row in rows) if token != PADDING]
            seen = [token for row in rows for token, after in pairwise(row) if after != PADDING]
            assert (seen, named) == (numbers(" ".join(part[:-1])), numbers(" ".join(part[1:])))


def test_mistakes_get_one_sentence(words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match=r"no text with at least two tokens; name another column in data.text"):
        Passages.of(words, ["to", ""], 4)
    (tmp_path / "tokenizer.json").write_text("{}")
    for folder in (tmp_path, tmp_path.parent, "no such: model"):
        with pytest.raises(ConfigError, match=r"data.tokenizer .* has no readable tokenizer.json \("):
            token_rows(str(folder), ["to be"], 4)
    monkeypatch.setitem(sys.modules, "tokenizers", None)
    with pytest.raises(MissingPackage, match=r"pip install 'transformers>="):
        token_rows(words, ["to be"], 4)
