"""Reads chats for the runs of format 5 or less. Do not correct anything here."""

import os
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from string import ascii_uppercase
from typing import Any

import orjson

from p2pfl.data.specs import is_json, is_table
from p2pfl.data.text.chat_template import ChatTemplate, ChatTokens
from p2pfl.data.text.conversations import Chat, Columns, Conversation
from p2pfl.data.text.records import Record, RecordReader
from p2pfl.data.text.values import as_list
from p2pfl.data.tokens import open_tokenizer
from p2pfl.errors import require

__all__ = ["FormerColumns", "FormerRecords", "FormerTemplate"]

_ROLES = {"human": "user", "gpt": "assistant", "chatgpt": "assistant", "bot": "assistant", "model": "assistant"}


class FormerRecords(RecordReader):
    """Chooses the files of a folder by their endings alone, and follows no link to a folder."""

    def _listed(self, folder: Path) -> Iterable[Path]:
        return folder.rglob("*")

    def _has_records(self, file: Path) -> bool:
        return is_json(file) or is_table(file)


class FormerColumns(Columns):
    """Reads only roles and texts. An answer that is the text of a choice means that one, and a number is an index."""

    def __init__(self, source: str, names: Collection[str]) -> None:
        super().__init__(source, names)
        self._answer = self._first(("output", "answer", "completion", "response", "answerkey"))
        self._names = {key: name for name, key in reversed(self._keys.items()) if key}

    def chat(self, record: Record, number: int) -> Chat | None:
        """See `Columns.chat`."""
        where = f"{self._source}, example {number}"
        fields = {key: record.get(name) for key, name in self._names.items()}
        if self._chat:
            messages = [_message(each, where) for each in as_list(_parsed(fields[self._chat]) or (), where)]
        else:
            messages = self._pair(fields, where)
        return Chat(messages) if any(each["role"] == "assistant" for each in messages) else None

    def _pair(self, fields: dict[str, Any], where: str) -> Conversation:
        prompt, answer = fields[self._prompt], fields.get(self._answer)
        if _is_empty(answer) or (self._choices and not prompt):
            return []
        if self._choices:
            lines, answer = _with_choices(_parsed(fields[self._choices]), answer, where)
            prompt = f"{prompt}{lines}"
        if _is_empty(prompt):
            return []
        messages = _turns("user", prompt, where)
        if not _is_empty(more := fields.get(self._more)):
            messages[-1]["content"] += f"\n\n{more}"
        if not _is_empty(system := fields.get("system")):
            messages.insert(0, {"role": "system", "content": str(system)})
        return messages + _turns("assistant", answer, where)


class FormerTemplate(ChatTemplate):
    """Trains on every message of the assistant, with the tokens of tokenizer.json."""

    def __init__(self, tokenizer: str) -> None:
        super().__init__(tokenizer)
        self.encoder = open_tokenizer(tokenizer)

    def _encode(self, chat: Chat, window: int) -> ChatTokens:
        whole = self._render(chat.messages)
        spans = []
        for place, message in enumerate(chat.messages):
            if message["role"] == "assistant":
                before = self._render(chat.messages[:place], add_generation_prompt=True)
                after = self._render(chat.messages[: place + 1]).rstrip()
                require(whole.startswith(after), "it changes earlier messages, which this run cannot take")
                spans.append((len(os.path.commonprefix((before, after))), len(after)))  # noqa: RUF071 - no paths
        found = self.encoder.encode(whole[: spans[-1][1]], add_special_tokens=False)
        return ChatTokens(found.ids, [any(begin < end <= stop for begin, stop in spans) for _, end in found.offsets])

    def _render(self, messages: Conversation, **settings: bool) -> str:
        text: str = self.tokenizer.apply_chat_template(messages, tokenize=False, **settings) if messages else ""
        return text


def _turns(role: str, value: Any, where: str) -> Conversation:
    """The messages of a cell: usually a text, but some files have lists of messages there."""
    if isinstance(value, list):
        return [_message(message, where) for message in value]
    require(isinstance(value, str | int | float), f"{where} has an object where a text belongs; write a string")
    return [{"role": role, "content": str(value)}]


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
    texts = [str(each) for each in as_list(choices, where)]
    require(2 <= len(texts) <= len(ascii_uppercase), f"{where} has {len(texts)} choices; give 2 to 26")
    letters = ascii_uppercase[: len(texts)]
    if _is_empty(answer):
        return "", None
    named = next((names.index(answer) for names in (labels, texts, [*letters]) if answer in names), None)
    place = int(answer) if named is None and str(answer).isdecimal() else named
    sentence = f"{where} has an answer that is none of its choices; give its letter, or its place from 0"
    require(place is not None and place < len(texts), sentence)
    return "".join(f"\n{letter}. {text}" for letter, text in zip(letters, texts, strict=True)), letters[place or 0]


def _parsed(value: Any) -> Any:
    """A list or an object; tables of text have these as JSON."""
    if isinstance(value, str) and value.lstrip()[:1] in ("[", "{"):
        with suppress(orjson.JSONDecodeError):
            return orjson.loads(value)
    return value


def _is_empty(value: Any) -> bool:
    return value is None or value != value or (isinstance(value, str | list) and not value)  # NaN in frames of pandas
