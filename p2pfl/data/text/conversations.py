"""Turns records into conversations: from messages, from a prompt and an answer, or from a question with choices."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from string import ascii_uppercase
from typing import Any

import orjson

from p2pfl.data.text.records import Record
from p2pfl.errors import ConfigError, require

__all__ = ["Columns", "Conversation"]

Conversation = list[dict[str, str]]
"""Messages with `role` and `content`, as chat templates take them."""

_CHATS = ("messages", "conversations", "conversation")
_PROMPTS = ("instruction", "prompt", "question", "query", "input")
_MORE = ("input", "context")
_ANSWERS = ("output", "answer", "completion", "response", "answerkey")
_CHOICES = ("choices", "options")
_ROLES = {"human": "user", "gpt": "assistant", "chatgpt": "assistant", "bot": "assistant", "model": "assistant"}


class Columns:
    """The columns of a file that hold conversations, found by their usual names. Capitals do not matter."""

    def __init__(self, source: str, names: Collection[str]) -> None:
        """`source`: the file, for messages. Raises ConfigError if columns are missing."""
        self._source = source
        self._names = {name.strip().lower(): name for name in reversed([*names])}
        self._chat = self._first(_CHATS)
        self._prompt, self._answer = self._first(_PROMPTS), self._first(_ANSWERS)
        self._more = self._first(tuple(name for name in _MORE if self._names.get(name) != self._prompt))
        self._choices, self._system = self._first(_CHOICES), self._first(("system",))
        if self._chat or (self._prompt and self._answer):
            return
        there = ", ".join([*names][:40]) or "no columns"
        if self._prompt or self._answer:
            has, lacks = ("a prompt", "an answer") if self._prompt else ("an answer", "a prompt")
            known = ", ".join(_ANSWERS[:4] if self._prompt else _PROMPTS[:4])
            found = self._prompt or self._answer
            raise ConfigError(
                f"{source} has {has} ({found}) but not {lacks}", remedy=f"call that column one of {known}"
            )
        raise ConfigError(
            f"{source} has {there}",
            remedy="instructions need a column messages, or the columns prompt and answer, or instruction and "
            "output; rename them, or name a column of plain texts in data.text",
        )

    def _first(self, names: Sequence[str]) -> str:
        return next((self._names[name] for name in names if name in self._names), "")

    def conversation(self, record: Record, number: int) -> Conversation | None:
        """The conversation in a record; None if a cell is empty. `number`: of the record, for error messages."""
        where = f"{self._source}, example {number}"
        if self._chat:
            messages = _parsed(record.get(self._chat))
            return [_message(message, where) for message in _listed(messages, where)] if messages else None
        prompt, answer = record.get(self._prompt), record.get(self._answer)
        if self._choices:
            added, answer = _with_choices(_parsed(record.get(self._choices)), answer, where)
            prompt = f"{_text(prompt, where)}{added}" if prompt else None
        if _is_empty(prompt) or _is_empty(answer):
            return None
        messages = _turns("user", prompt, where)
        if self._more and not _is_empty(more := record.get(self._more)):
            messages[-1]["content"] += f"\n\n{_text(more, where)}"
        if self._system and not _is_empty(system := record.get(self._system)):
            messages.insert(0, {"role": "system", "content": _text(system, where)})
        return messages + _turns("assistant", answer, where)


def _turns(role: str, value: Any, where: str) -> Conversation:
    """The messages of a cell: usually a text, but some files have lists of messages there."""
    if isinstance(value, list):
        return [_message(message, where) for message in value]
    return [{"role": role, "content": _text(value, where)}]


def _message(message: Any, where: str) -> dict[str, str]:
    require(isinstance(message, Mapping), f"{where} has a message that is not an object with role and content")
    role = message.get("role", message.get("from"))
    content = message.get("content", message.get("value", message.get("text")))
    require(isinstance(role, str), f"{where} has a message without a role; give it user or assistant")
    if isinstance(content, list):
        parts: list[Any] = [part.get("text") if isinstance(part, Mapping) else part for part in content]
        require(all(isinstance(part, str) for part in parts), f"{where} has a message with more than text; remove it")
        content = "".join(parts)
    require(isinstance(content, str), f"{where} has a message of {role!r} without a text; give it one")
    return {"role": _ROLES.get(role, role), "content": content}


def _with_choices(choices: Any, answer: Any, where: str) -> tuple[str, Any]:
    """The lines that list the choices, and the letter of the right one.

    The answer may be a letter, a number from 0, the text of a choice, or one of the choices' own labels.
    """
    labels: list[Any] = []
    if isinstance(choices, Mapping):
        labels, choices = list(choices.get("label", ())), choices.get("text")
    texts = [str(each) for each in _listed(choices, where)]
    require(2 <= len(texts) <= len(ascii_uppercase), f"{where} has {len(texts)} choices; give 2 to 26")
    letters = ascii_uppercase[: len(texts)]
    if _is_empty(answer):
        return "", None
    named = next((names.index(answer) for names in (labels, texts, [*letters]) if answer in names), None)
    place = int(answer) if named is None and str(answer).isdecimal() else named
    sentence = f"{where} has the answer {answer!r}, which is none of its choices; give its letter, or its place from 0"
    require(place is not None and place < len(texts), sentence)
    return "".join(f"\n{letter}. {text}" for letter, text in zip(letters, texts, strict=True)), letters[place or 0]


def _parsed(value: Any) -> Any:
    """A list or an object; tables of text have these as JSON."""
    if isinstance(value, str) and value.lstrip()[:1] in ("[", "{"):
        with suppress(orjson.JSONDecodeError):
            return orjson.loads(value)
    return value


def _listed(value: Any, where: str) -> Sequence[Any]:
    require(isinstance(value, list | tuple), f"{where} has {str(value)[:40]!r} where a list belongs; write one in JSON")
    found: Sequence[Any] = value
    return found


def _text(value: Any, where: str) -> str:
    require(isinstance(value, str | int | float), f"{where} has a {type(value).__name__} where a text belongs")
    return str(value)


def _is_empty(value: Any) -> bool:
    return value is None or value != value or (isinstance(value, str | list) and not value)  # NaN in frames of pandas
