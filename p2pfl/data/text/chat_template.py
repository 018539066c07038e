"""Renders chats by the template of a model, and finds the answers in the text and what the template leaves out.

A template is a program that may do anything with a message. So this module learns where a text went, and whether it
is there at all, by rendering the chat again with a mark after that text.
"""

import json
import os
from collections.abc import Iterator
from typing import Any, NamedTuple

from p2pfl.data.text.conversations import Chat, Conversation, has_answer
from p2pfl.data.text.messages import ROLES, Message
from p2pfl.data.tokens import auto_tokenizer, open_tokenizer, stop_tokens
from p2pfl.errors import ConfigError, require

__all__ = ["ChatTemplate", "ChatTokens"]

_MARK = "\ue000"  # for private use in Unicode, so no template has it
_TEXTS = ("content", "reasoning_content", "tool_calls")


class ChatTokens(NamedTuple):
    """A chat as the model gets it."""

    tokens: list[int]  # up to the end of the last answer, or at least one more than the window takes
    is_answer: list[bool]  # for each token
    ignored: frozenset[str] = frozenset()  # what the template leaves out
    lacks_stop: bool = False  # whether an answer has no mark that ends it


class ChatTemplate:
    """The chat template of a pretrained model."""

    def __init__(self, tokenizer: str) -> None:
        """Raises ConfigError if the tokenizer cannot be loaded, or has no template."""
        self.name = tokenizer
        self.tokenizer = auto_tokenizer(tokenizer, "a chat template", "jinja2")
        mend = "name a model that was tuned for chats, such as HuggingFaceTB/SmolLM2-135M-Instruct"
        require(bool(self.tokenizer.chat_template), f"data.tokenizer {tokenizer!r} has no chat template; {mend}")
        self.encoder = self.tokenizer.backend_tokenizer if self.tokenizer.is_fast else open_tokenizer(tokenizer)
        self.encoder.no_truncation()
        self.encoder.no_padding()
        self._special = {number for number, token in self.encoder.get_added_tokens_decoder().items() if token.special}
        listed = [self.encoder.decode([token], skip_special_tokens=False) for token in stop_tokens(tokenizer)]
        self._stops: list[str] = [mark for mark in (*listed, self.tokenizer.eos_token) if mark]

    def encode(self, chat: Chat, window: int, where: str) -> ChatTokens:
        """The tokens of `apply_chat_template`. Raises ConfigError if the template refuses the example `where`."""
        try:
            try:
                return self._encode(chat, window)
            except TypeError:  # some templates add the arguments of a call to a text
                return self._encode(chat._replace(messages=[*map(_with_written_arguments, chat.messages)]), window)
        except MemoryError, RecursionError:
            raise
        except Exception as error:  # a template may raise anything
            remedy = "change its messages, or name another model"
            if chat.messages[0]["role"] == "system":
                remedy += " (data.drop = ['system'] leaves out a column of system messages)"
            raise ConfigError(
                f"{where} does not suit the chat template of {self.name} ({error})", remedy=remedy
            ) from error

    def _encode(self, chat: Chat, window: int) -> ChatTokens:
        rendering = _Rendering(self.tokenizer, chat)
        encoding = self.encoder.encode(rendering.text, add_special_tokens=False)
        tokens, offsets = encoding.ids, encoding.offsets
        special = [span for token, span in zip(tokens[: window + 2], offsets, strict=False) if token in self._special]
        is_answer: list[bool] = []
        lacks_stop = False
        at = 0
        for place in rendering.answers():
            begin, stop = rendering.span(place, special)
            is_closed = any(mark in rendering.text[begin:stop] for mark in self._stops)
            ending = "" if is_closed else self._leading_stop(rendering.after(place, stop))
            if not rendering.text.startswith(ending, stop):  # nobody speaks after the last answer
                encoding = self.encoder.encode(rendering.text[:stop] + ending, add_special_tokens=False)
                tokens, offsets = encoding.ids, encoding.offsets
            while at < len(tokens) and offsets[at][0] < stop + len(ending):
                is_answer.append(offsets[at][1] > begin)
                at += 1
            if at > window + 1:  # the later answers are cut off
                break
            lacks_stop |= not (is_closed or ending or tokens[at - 1] in self._special)
        return ChatTokens(tokens[:at], is_answer, frozenset(rendering.ignored()), lacks_stop)

    def _leading_stop(self, text: str) -> str:
        """The stop token that begins a text, with any white space before it. In GLM, it is the next speaker's mark."""
        mark = next((mark for mark in self._stops if text.lstrip().startswith(mark)), "")
        return text[: text.index(mark) + len(mark)]


class _Rendering:
    """One chat in a template."""

    def __init__(self, tokenizer: Any, chat: Chat) -> None:
        self._tokenizer = tokenizer
        self._tools = list(chat.tools) or None
        self._messages = chat.messages
        self.text = self._render(chat.messages)
        marks = {
            (place, field): f"{_MARK}{place}{field}{_MARK}"
            for place, message in enumerate(chat.messages)
            for field in _TEXTS
            if _has(message, field)
        }
        marked = list(chat.messages)
        for (place, field), mark in marks.items():
            marked[place] = _marked(marked[place], field, mark)
        found = {*self._render(marked).split(_MARK)}
        self._shown = {key for key, mark in marks.items() if mark.strip(_MARK) in found}
        self._lost = marks.keys() - self._shown

    def answers(self) -> Iterator[int]:
        """The places of the messages to train on."""
        for place, message in enumerate(self._messages):
            if has_answer(message) and message.get("weight") != 0 and self._last_field(place):
                yield place

    def ignored(self) -> Iterator[str]:
        """Names for what the template leaves out."""
        for place, field in self._lost:
            role = self._messages[place]["role"]
            if field != "content":
                yield field
            elif role in ROLES:
                yield f"the content of {role} messages"
            else:
                yield "the content of messages with other roles"
        for message in self._messages:  # templates cut this off, and keep the end of the content
            thought, tag, _ = message["content"].partition("</think>")
            if tag and thought.rpartition("<think>")[2].strip() not in self.text:
                yield "reasoning before </think>"
        if self._tools and self._is_same(self._messages, None):
            yield "tools"
        for field in {name for message in self._messages for name in message} - {"role", "weight", *_TEXTS}:
            without = [{name: each[name] for name in each if name != field} for each in self._messages]
            if self._is_same(without, self._tools):
                yield field

    def span(self, place: int, special: list[tuple[int, int]]) -> tuple[int, int]:
        """The span of an answer in the text, with the mark that ends it. `special`: the spans of special tokens."""
        so_far = self._messages[: place + 1]
        as_last = self.text if len(so_far) == len(self._messages) else self._render(so_far)
        begin = self._begin(so_far, as_last)
        stop = len(as_last.rstrip())
        if self.text.startswith(as_last[:stop]):
            return begin, stop
        # The template has changed the chat as it went on. From the end of the answer's text, take what has stayed.
        here = self._end_of(self._messages, place, self.text)
        there = self._end_of(so_far, place, as_last)
        head, tail = as_last[begin:there], as_last[there:stop]
        begin = here - _shared(self.text[:here][::-1], head[::-1])
        stop = here + _shared(self.text[here:], tail)
        if here - begin < len(head):
            begin = next((end for start, end in special if start < begin < end), begin)
            begin = here - len(self.text[begin:here].lstrip())
        if stop - here < len(tail):
            stop = next((end for start, end in special if here <= start <= stop), stop)
        return begin, stop

    def after(self, place: int, stop: int) -> str:
        """The text after the answer that ends at `stop`. If the chat ends there, the text that a reply would add."""
        if self.text[stop:].strip():
            return self.text[stop:]
        reply = {"role": "tool" if self._last_field(place) == "tool_calls" else "user", "content": "?"}
        try:
            longer = _Rendering(self._tokenizer, Chat([*self._messages[: place + 1], reply], self._tools or ()))
            return longer.text[longer.span(place, [])[1] :]
        except Exception:  # noqa: BLE001 - the template refuses a reply that the user never wrote
            return ""

    def _begin(self, messages: Conversation, text: str) -> int:
        """The place in `text` at which the model takes over, to write the last of these messages."""
        earlier = messages[:-1]
        if not earlier:
            return _shared(text, self._render([{"role": "assistant", "content": _MARK}]))
        prompt = self._render(earlier, add_generation_prompt=True)
        shown = [place for place in range(len(earlier)) if self._last_field(place)]
        if text.startswith(prompt) or not shown:
            return _shared(prompt, text)
        in_text = self._end_of(messages, shown[-1], text)
        in_prompt = self._end_of(earlier, shown[-1], prompt, add_generation_prompt=True)
        return in_text + _shared(prompt[in_prompt:], text[in_text:])

    def _last_field(self, place: int) -> str:
        """The field with which a message ends in the text; empty if it says nothing there."""
        return next((field for field in ("tool_calls", "content") if (place, field) in self._shown), "")

    def _end_of(self, messages: Conversation, place: int, text: str, **settings: bool) -> int:
        """The end of a message's content, or of the name of its last call, in the text of these messages."""
        marked = list(messages)
        marked[place] = _marked(marked[place], self._last_field(place), _MARK)
        return _shared(text, self._render(marked, **settings))

    def _is_same(self, messages: Conversation, tools: Any) -> bool:
        try:
            return self._render(messages, tools=tools) == self.text
        except Exception:  # noqa: BLE001 - the template needs what was taken away
            return False

    def _render(self, messages: Conversation, **settings: Any) -> str:
        settings = {"tools": self._tools} | settings
        text: str = self._tokenizer.apply_chat_template(messages, tokenize=False, **settings)
        return text


def _has(message: Message, field: str) -> bool:
    value = message.get(field, "")
    return bool(value.strip() if isinstance(value, str) else value)


def _marked(message: Message, field: str, mark: str) -> Message:
    """The message with a mark after a text, or after the name of its last call."""
    if field != "tool_calls":
        return message | {field: message[field].rstrip() + mark}
    *others, last = message[field]
    function = last["function"] | {"name": last["function"]["name"] + mark}
    return message | {field: [*others, last | {"function": function}]}


def _with_written_arguments(message: Message) -> Message:
    if "tool_calls" not in message:
        return message
    calls = []
    for call in message["tool_calls"]:
        arguments = call["function"]["arguments"]
        if not isinstance(arguments, str):
            arguments = json.dumps(arguments, ensure_ascii=False)
        calls.append(call | {"function": call["function"] | {"arguments": arguments}})
    return message | {"tool_calls": calls}


def _shared(one: str, other: str) -> int:
    """The length of the beginning that two texts have in common."""
    return len(os.path.commonprefix((one, other)))  # noqa: RUF071 - these are texts, not paths
