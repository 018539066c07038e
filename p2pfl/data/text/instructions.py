"""Instructions with answers as rows of tokens, by the chat template of a model. Only answers are targets.

Several short examples share a row, with one PADDING between them: a model must not look across it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from p2pfl.data.arrays.from_arrays import grouped
from p2pfl.data.arrays.streams import Given
from p2pfl.data.dataset import Dataset, Origin
from p2pfl.data.limits import SizeLimit
from p2pfl.data.specs import DataSpec
from p2pfl.data.text.conversations import Columns, Conversation
from p2pfl.data.text.records import Split, read_records, records_in_memory
from p2pfl.data.tokens import PADDING, auto_tokenizer, open_tokenizer, padded_rows
from p2pfl.errors import ConfigError, require

__all__ = ["read_instructions"]


class _Example(NamedTuple):
    tokens: Sequence[int]
    answer: Sequence[bool]  # whether each token belongs to an answer
    group: str
    for_test: bool
    place: int  # among the records of the source


def read_instructions(spec: DataSpec, given: Given | None = None) -> Dataset:
    """The data set in a file or folder, or in what a function of the user has returned.

    Raises ConfigError for columns that are missing, for examples without an answer, and if the tokenizer has no chat
    template.
    """
    if given is None:
        path = Path(spec.source).expanduser()
        there = f"data.source: there is no file or folder {path}; the path is relative to {Path.cwd()}"
        require(path.exists(), there)
        name, source, parts = path.stem, str(path), _records(path)
    else:
        name, source = given.name.rpartition(":")[2], given.name
        try:
            parts = records_in_memory(source, given.value)
        except ConfigError:
            raise
        except Exception as error:  # the user's own code may still run
            raise ConfigError(f"{source} cannot be read: {given.describe(error)}") from error
    require(bool(parts[0]), f"{source} has no examples; check the file")
    chats, labels = _conversations(source, parts, spec)
    if given is None:
        SizeLimit.of(path).require_tokens(sum(len(message["content"]) for message in chat) for chat in chats)
    texts = _ChatTemplate(spec.tokenizer).texts(source, chats)
    encoder = open_tokenizer(spec.tokenizer)
    found = encoder.encode_batch([text for text, _ in texts], add_special_tokens=False)
    examples = []
    for encoded, (_, spans), label in zip(found, texts, labels, strict=True):
        answer = [any(begin < end <= stop for begin, stop in spans) for _, end in encoded.offsets]
        if any(answer[1 : spec.window + 1]):
            kept = slice(spec.window + 1)
            examples.append(_Example(encoded.ids[kept], answer[kept], *label))
    sentence = f"{source}: all answers begin after the first {spec.window} tokens; raise data.window"
    require(bool(examples), sentence)
    notes, lost = [], len(found) - len(examples)
    if long := sum(len(encoded.ids) > spec.window + 1 for encoded in found):
        cut = f"{long} of {len(found)} examples are longer than data.window ({spec.window} tokens) and are cut off"
        notes.append(f"{cut}{f'; {lost} of them lose their whole answer and are left out' * (lost > 0)}")
    origin = Origin(torch.tensor([each.place for each in examples]), sum(map(len, parts)), len(parts[0]))
    dataset = _packed(name, examples, spec, encoder.get_vocab_size(), notes)
    return replace(dataset, origin=origin) if spec.is_apart else dataset


def _records(path: Path) -> Split:
    """The records of a file or folder. A .txt file without instructions gets the advice for plain text."""
    if path.suffix.lower() != ".txt":
        return read_records(path)
    try:
        parts = read_records(path)
        Columns(str(path), parts[0][0] if parts[0] else ())
    except ConfigError as error:
        raise ConfigError(
            f"with data.tokenizer, data.source is read as a table of instructions ({error.problem}); "
            'if it is plain text, save it in a .jsonl file with a line {"text": "..."} for each passage, and set '
            "data.text to 'text'"
        ) from error
    return parts


def _conversations(source: str, parts: Split, spec: DataSpec) -> tuple[list[Conversation], list[tuple[str, bool, int]]]:
    """The conversations of both parts. With each comes its natural id, whether it is for testing, and its place."""
    names = dict.fromkeys(name for part in parts for record in part for name in record)
    columns = Columns(source, [name for name in names if name not in spec.drop])
    there = spec.group in names or not spec.group
    require(there, f"data.group is {spec.group!r}, but {source} has no such column; it has {', '.join(names)}")
    chats, labels = [], []
    for for_test, part in enumerate(parts):
        for number, record in enumerate(part, 1):
            chat = columns.conversation(record, number)
            if chat is None or not any(message["role"] == "assistant" for message in chat):
                sentence = f"{source}, example {number} has no prompt or no answer; complete it"
                require(spec.missing == "drop", f"{sentence}, or set data.missing to 'drop'")
                continue
            if (group := record.get(spec.group) if spec.group else "") is None:
                raise ConfigError(f"{source}, example {number} has no {spec.group}, which data.group names; fill it in")
            chats.append(chat)
            labels.append((str(group), bool(for_test), for_test * len(parts[0]) + number - 1))
    return chats, labels


class _ChatTemplate:
    """The chat template of a pretrained model."""

    def __init__(self, tokenizer: str) -> None:
        self._name = tokenizer
        self._tokenizer = auto_tokenizer(tokenizer, "a chat template", "jinja2")
        mend = "name a model that was tuned for chats, such as HuggingFaceTB/SmolLM2-135M-Instruct"
        require(bool(self._tokenizer.chat_template), f"data.tokenizer {tokenizer!r} has no chat template; {mend}")

    def texts(self, source: str, chats: Sequence[Conversation]) -> list[tuple[str, list[tuple[int, int]]]]:
        """The text of each conversation, and the places of the answers in it, with the mark that ends each."""
        found = []
        for number, chat in enumerate(chats, 1):
            try:
                found.append(self._text(chat))
            except ConfigError:
                raise
            except Exception as error:  # a template may raise anything
                raise ConfigError(
                    f"{source}, conversation {number} does not suit the chat template of {self._name} ({error}); "
                    "correct its roles"
                ) from error
        return found

    def _text(self, chat: Conversation) -> tuple[str, list[tuple[int, int]]]:
        whole, spans = self._rendered(chat), []
        for place, message in enumerate(chat):
            if message["role"] != "assistant":
                continue
            before = self._rendered(chat[:place], add_generation_prompt=True)
            after = self._rendered(chat[: place + 1]).rstrip()
            unchanged = f"the chat template of {self._name} changes earlier messages when a conversation goes on"
            require(whole.startswith(after), f"{unchanged}; give each conversation only one answer, at its end")
            spans.append((_shared(before, after), len(after)))
        return whole[: spans[-1][1]], spans

    def _rendered(self, chat: Conversation, **settings: bool) -> str:
        text: str = self._tokenizer.apply_chat_template(chat, tokenize=False, **settings) if chat else ""
        return text


def _shared(one: str, other: str) -> int:
    """The length of the beginning that two texts have in common."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((place for place, (a, b) in pairs if a != b), min(len(one), len(other)))


def _packed(name: str, examples: Sequence[_Example], spec: DataSpec, vocabulary: int, notes: Sequence[str]) -> Dataset:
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
