"""Turns records into conversations: from messages, from a prompt and an answer, or from a question with choices."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from p2pfl.data.text.choices import ANSWER_COLUMNS, ChoiceQuestion, common_readings
from p2pfl.data.text.messages import REASONING, Message, message_of, tools_of
from p2pfl.data.text.records import Record
from p2pfl.data.text.values import as_list, as_text, is_empty, parsed
from p2pfl.errors import ConfigError, require

__all__ = ["ANSWERS", "CHATS", "Chat", "Columns", "Conversation", "has_answer"]

Conversation = list[Message]
"""Messages with `role` and `content`, as chat templates take them."""

CHATS = ("messages", "conversations", "conversation")
_PROMPTS = ("instruction", "prompt", "question", "query", "input")
_MORE = ("input", "context")
ANSWERS = ("output", "answer", "completion", "response", "answerkey")
_CHOICES = ("choices", "options")


class Chat(NamedTuple):
    """The messages and tools of one record."""

    messages: Conversation
    tools: Sequence[Mapping[str, Any]] = ()
    unused: Sequence[str] = ()  # the other fields of the record that have a value


def has_answer(message: Message) -> bool:
    """Whether the assistant says something, or calls a tool."""
    return message["role"] == "assistant" and bool(message["content"].strip() or message.get("tool_calls"))


class Columns:
    """The columns of a file that hold conversations, found by their usual names. Capitals do not matter."""

    def __init__(self, source: str, names: Collection[str]) -> None:
        """`source`: the file, for messages. Raises ConfigError if columns are missing."""
        self._source = source
        self._keys = {name: str(name).strip().lower() for name in names}
        self._chat = self._first(CHATS)
        self._prompt = self._first(_PROMPTS)
        self._more = self._first([name for name in _MORE if name != self._prompt])
        self._choices = self._first(_CHOICES)
        self._answer = self._first(ANSWERS)
        if self._choices:
            self._answer = self._first([*ANSWER_COLUMNS]) or self._answer
        self._readings = common_readings(())
        if self._answer in ANSWER_COLUMNS:
            self._readings = [ANSWER_COLUMNS[self._answer]]
        if self._chat or (self._prompt and self._answer):
            return
        there = ", ".join(map(str, [*names][:40])) or "no columns"
        if self._prompt or self._answer:
            has, lacks = ("a prompt", "an answer") if self._prompt else ("an answer", "a prompt")
            known = ", ".join(ANSWERS[:4] if self._prompt else _PROMPTS[:4])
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
        return next((name for name in names if name in self._keys.values()), "")

    def compare_answers(self, records: Iterable[Record]) -> list[str]:
        """Learn from all questions whether answers are letters, indexes or texts. Returns a note if that matters."""
        if not self._choices or self._answer in ANSWER_COLUMNS:
            return []
        questions = []
        for number, record in enumerate(records, 1):
            fields = self._fields(record)
            if self._answer in fields and not is_empty(parsed(fields.get(self._choices))):
                where = f"{self._source}, example {number}"
                questions.append(ChoiceQuestion.of(fields[self._choices], fields[self._answer], where))
        self._readings = common_readings(questions)
        if all(len({*each.meanings.values()}) < 2 for each in questions):
            return []
        return [f"each {self._answer} is read as the {self._readings[0]} of a choice, as only that suits all examples"]

    def conversation(self, record: Record, number: int) -> Conversation | None:
        """The messages of `chat`."""
        chat = self.chat(record, number)
        return None if chat is None else chat.messages

    def chat(self, record: Record, number: int) -> Chat | None:
        """The chat in a record; None if it has no prompt or no answer. `number`: of the record, for error messages."""
        where = f"{self._source}, example {number}"
        fields = self._fields(record)
        if name := next((name for name in CHATS if name in fields), ""):
            messages = [message_of(each, where) for each in as_list(parsed(fields.pop(name)), where)]
        else:
            messages = self._pair(fields, where)
        if not any(map(has_answer, messages)):
            return None
        start = int(messages[0]["role"] == "system")
        messages[start:start] = _history(_take_structure(fields, "history"), where)
        if name := next((name for name in ("system", "system_prompt") if name in fields), ""):
            _add_system(messages, as_text(fields.pop(name), where))
        tools = [*_take_structure(fields, "tools"), *_take_structure(fields, "functions")]
        return Chat(messages, tools_of(tools, where), [*fields])

    def _fields(self, record: Record) -> dict[str, Any]:
        """The values of a record, by their names in lower case. A second spelling of a name stays as it is."""
        fields: dict[str, Any] = {}
        for name, value in record.items():
            if name in self._keys and not is_empty(value):
                key = self._keys[name]
                fields[f"{name} (again)" if key in fields else key] = value
        return fields

    def _pair(self, fields: dict[str, Any], where: str) -> Conversation:
        """Take the prompt and the answer out of `fields`."""
        if not self._prompt or self._prompt not in fields or self._answer not in fields:
            return []
        prompt = fields.pop(self._prompt)
        answer = fields.pop(self._answer)
        if _are_messages(parsed(prompt)):
            prompt = parsed(prompt)
            if _are_messages(parsed(answer)):
                answer = parsed(answer)
        messages = _turns("user", prompt, where)
        if self._choices and not is_empty(choices := parsed(fields.pop(self._choices, None))):
            question = ChoiceQuestion.of(choices, answer, where)
            messages[-1]["content"] += question.lines
            answer = question.letter(self._readings, self._answer)
        if self._more and self._more in fields:
            messages[-1]["content"] += f"\n\n{as_text(fields.pop(self._more), where)}"
        messages += _turns("assistant", answer, where)
        name = next((name for name in REASONING if isinstance(fields.get(name), str)), "")
        if name and "reasoning_content" not in messages[-1]:
            messages[-1]["reasoning_content"] = fields.pop(name)
        return messages


def _take_structure(fields: dict[str, Any], name: str) -> list[Any]:
    """Take a list, or a single object, out of `fields`. A plain text of that name means something else, and stays."""
    value = parsed(fields.get(name))
    if not isinstance(value, list | tuple | Mapping):
        return []
    del fields[name]
    return [value] if isinstance(value, Mapping) else list(value)


def _history(earlier: Sequence[Any], where: str) -> Conversation:
    """Alpaca has pairs of a prompt and an answer there, and other files have messages."""
    messages = []
    for entry in map(parsed, earlier):
        if isinstance(entry, Mapping):
            messages.append(message_of(entry, where))
            continue
        is_pair = isinstance(entry, list | tuple) and len(entry) == 2
        require(is_pair, f"{where} has a history that is no list of [prompt, answer]; list history in data.drop")
        messages += _turns("user", entry[0], where) + _turns("assistant", entry[1], where)
    return messages


def _add_system(messages: Conversation, text: str) -> None:
    first = messages[0]
    if first["role"] != "system":
        messages.insert(0, {"role": "system", "content": text})
    elif first["content"] != text:  # many templates take only one such message
        first["content"] = f"{text}\n\n{first['content']}"


def _are_messages(value: Any) -> bool:
    if not isinstance(value, list) or not value:
        return False
    return all(isinstance(each, Mapping) and ("role" in each or "from" in each) for each in value)


def _turns(role: str, value: Any, where: str) -> Conversation:
    """The messages of a cell: usually a text, but some files have lists of messages there."""
    if isinstance(value, list):
        return [message_of(message, where) for message in value]
    return [{"role": role, "content": as_text(value, where)}]
