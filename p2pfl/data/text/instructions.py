"""Instructions with answers as rows of tokens, by the chat template of a model. Only answers are targets.

Several short examples share a row, with one PADDING between them: a model must not look across it.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch

from p2pfl.data.arrays.from_arrays import grouped
from p2pfl.data.arrays.streams import Given
from p2pfl.data.dataset import Dataset, Origin
from p2pfl.data.specs import DataSpec
from p2pfl.data.text.examples import Example, ExampleReader
from p2pfl.data.tokens import PADDING, padded_rows

__all__ = ["read_instructions"]


def read_instructions(spec: DataSpec, given: Given | None = None) -> Dataset:
    """The data set in a file or folder, or in what a function of the user has returned.

    Raises ConfigError for columns that are missing, for examples without an answer, and if the tokenizer has no chat
    template.
    """
    reader = ExampleReader(spec, given)
    examples = [*reader.examples()]
    dataset = _packed(reader.name, examples, spec, reader.template.encoder.get_vocab_size(), reader.notes())
    if not spec.is_apart:
        return dataset
    places = torch.tensor([each.place for each in examples])
    return replace(dataset, origin=Origin(places, sum(map(len, reader.parts)), len(reader.parts[0])))


def _packed(name: str, examples: Sequence[Example], spec: DataSpec, vocabulary: int, notes: Sequence[str]) -> Dataset:
    """Put examples of the same natural id and part into rows, in their order. For DP-SGD, each gets its own."""
    rows: list[tuple[list[int], list[int]]] = []
    of_row: list[tuple[str, bool]] = []
    last: dict[tuple[str, bool], int] = {}
    for example in examples:
        key = (example.group, example.for_test)
        seen = example.tokens[:-1]
        targets = [
            token if answer else PADDING for token, answer in zip(example.tokens[1:], example.answer[1:], strict=True)
        ]
        row = None if spec.is_apart else last.get(key)
        if row is not None and len(rows[row][0]) + 1 + len(seen) <= spec.window:
            rows[row][0].extend((PADDING, *seen))
            rows[row][1].extend((PADDING, *targets))
            continue
        last[key] = len(rows)
        rows.append(([*seen], targets))
        of_row.append(key)
    x, y = (padded_rows(side, spec.window) for side in zip(*rows, strict=True))
    for_test = torch.tensor([late for _, late in of_row])
    places = torch.arange(len(rows))
    told = f"{len(examples)} examples fill {len(rows)} rows of {spec.window} tokens"
    dataset = Dataset(name, x, y, (), places[~for_test], places[for_test], vocabulary=vocabulary, notes=(told, *notes))
    return grouped(dataset, {"groups": np.array([group for group, _ in of_row])}, places) if spec.group else dataset
