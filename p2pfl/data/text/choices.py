"""Questions with choices: the lettered list, and the choice that an answer means."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from string import ascii_uppercase
from typing import Any, Self

from p2pfl.data.text.values import as_list, as_text, parsed
from p2pfl.errors import ConfigError, require

__all__ = ["ANSWER_COLUMNS", "ChoiceQuestion", "common_readings"]

ANSWER_COLUMNS = {"answer_letter": "letter", "answer_index": "index", "answer_text": "text"}
"""Columns whose name says how to read the answer."""


@dataclass(frozen=True, slots=True)
class ChoiceQuestion:
    """The choices of a question, and what its answer can mean."""

    texts: tuple[str, ...]
    meanings: Mapping[str, int]  # the place of the right choice, if the answer is read as a letter, an index or a text
    where: str  # the example, for error messages

    @classmethod
    def of(cls, choices: Any, answer: Any, where: str) -> Self:
        """`choices`: a list, an object from labels to texts, or one with the lists `label` and `text`."""
        choices = parsed(choices)
        labels = []
        if isinstance(choices, Mapping) and "text" in choices:
            labels = list(as_list(parsed(choices.get("label", ())), where))
            choices = parsed(choices["text"])
        elif isinstance(choices, Mapping):
            labels = list(choices)
            choices = list(choices.values())
        texts = tuple(as_text(each, where) for each in as_list(choices, where))
        require(2 <= len(texts) <= len(ascii_uppercase), f"{where} has {len(texts)} choices; give 2 to 26")
        said = _key(as_text(answer, where))
        spellings = {
            "letter": [*ascii_uppercase[: len(texts)].lower()],
            "index": [str(place) for place in range(len(texts))],
            "text": [_key(text) for text in texts],
        }
        if said in (own := [_key(str(label)) for label in labels[: len(texts)]]):
            spellings["letter"] = spellings["index"] = own
        meanings = {reading: keys.index(said) for reading, keys in spellings.items() if said in keys}
        if str(answer) in texts:  # choices may differ only in capitals
            meanings["text"] = texts.index(str(answer))
        return cls(texts, meanings, where)

    @property
    def lines(self) -> str:
        """The lettered choices, which follow the question."""
        return "".join(f"\n{letter}. {text}" for letter, text in zip(ascii_uppercase, self.texts, strict=False))

    def letter(self, readings: Iterable[str], column: str) -> str:
        """The letter of the right choice. Raises ConfigError unless these readings of `column` give exactly one."""
        letters = {each: ascii_uppercase[self.meanings[each]] for each in readings if each in self.meanings}
        if not letters:
            raise ConfigError(
                f"{self.where}: its {column} is none of its choices",
                remedy="in a column answer, give the letter, the text, or the index from 0",
            )
        if len({*letters.values()}) > 1:
            meant = ", or ".join(f"{letter} as the {reading} of a choice" for reading, letter in letters.items())
            names = " or ".join(f"answer_{reading}" for reading in letters)
            raise ConfigError(f"{self.where}: its {column} can mean {meant}", remedy=f"rename that column to {names}")
        return next(iter(letters.values()))


def common_readings(questions: Iterable[ChoiceQuestion]) -> list[str]:
    """The readings that suit all answers of a file. If it mixes them, all readings."""
    common = [*ANSWER_COLUMNS.values()]
    for question in questions:
        common = [reading for reading in common if reading in question.meanings]
    return common or [*ANSWER_COLUMNS.values()]


def _key(text: str) -> str:
    """The form that all spellings of an answer share. pandas writes 2 as 2.0 in a column with gaps."""
    return re.sub(r"^(-?\d+)\.0+$", r"\1", text.strip().lower())
