"""Brings the messages and tools of OpenAI's and ShareGPT's formats into the form that chat templates take."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import orjson

from p2pfl.data.text.values import as_text, is_empty, parsed
from p2pfl.errors import require

__all__ = ["REASONING", "ROLES", "Message", "message_of", "tools_of"]

Message = dict[str, Any]
"""Has `role` and the text `content`, and perhaps `tool_calls`, `reasoning_content`, `weight` and other fields."""

REASONING = ("reasoning_content", "reasoning", "thinking")
ROLES = ("system", "developer", "user", "assistant", "tool")
_OFF = ("0", "0.0", "false")
_ON = ("1", "1.0", "true", "none")
_OTHER_NAMES = {
    "human": "user",
    **dict.fromkeys(("gpt", "chatgpt", "bot", "model", "ai", "function_call"), "assistant"),
    **dict.fromkeys(("observation", "function", "function_response"), "tool"),
}


def message_of(given: Any, where: str) -> Message:
    """A message, with any fields that are unknown here. Raises ConfigError. `where`: the example, for that error."""
    require(isinstance(given, Mapping), f"{where} has a message that is not an object with role and content")
    fields = {str(name).strip().lower(): value for name, value in given.items() if value is not None}
    role = _take(fields, "role", "from")
    require(isinstance(role, str), f"{where} has a message without a role; give it user or assistant")
    key = role.strip().lower()
    if key in ROLES or key in _OTHER_NAMES:
        role = _OTHER_NAMES.get(key, key)
    content = _take(fields, "content", "value", "text")
    fields = {name: value for name, value in fields.items() if not is_empty(value)}
    if role == "assistant" and isinstance(content, list):
        content = _move_parts(content, fields)
    calls = parsed(_take(fields, "tool_calls", "function_call"))
    if key == "function_call" and calls is None:
        calls = parsed(content)
        content = ""
    has_text = content is not None or role == "assistant"
    require(has_text, f"{where} has a message of {role!r} without a text; give it one")
    message = {"role": role, "content": _content(content, role, where)}
    if calls is not None:
        message["tool_calls"] = [_call(call, where) for call in _one_or_more(calls)]
    if (reasoning := _take(fields, *REASONING)) is not None:
        message["reasoning_content"] = as_text(reasoning, where)
    weight = str(_take(fields, "weight", "loss_weight")).lower()
    require(weight in (*_OFF, *_ON), f"{where} has a weight that is neither 0 nor 1; give one of them")
    if weight in _OFF and role == "assistant":
        message["weight"] = 0
    return fields | message


def tools_of(given: Any, where: str) -> list[dict[str, Any]]:
    """The tools that a chat offers, each as {"type": "function", "function": ...}. Raises ConfigError."""
    tools = []
    for tool in _one_or_more(given):
        require(isinstance(tool, Mapping), f"{where} has tools that are no objects; list that column in data.drop")
        if "function" in tool or "name" not in tool:
            tools.append(dict(tool))
        else:
            tools.append({"type": "function", "function": dict(tool)})
    return tools


def _take(fields: dict[str, Any], *names: str) -> Any:
    """Remove the first of these fields, and return its value."""
    return next((fields.pop(name) for name in names if name in fields), None)


def _one_or_more(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _move_parts(parts: list[Any], fields: dict[str, Any]) -> list[Any]:
    """Move the parts of an answer that are reasoning or tool calls into `fields`. Returns the other parts."""
    others = []
    for part in parts:
        kind = part.get("type") if isinstance(part, Mapping) else "text"
        if kind in REASONING and isinstance(thought := part.get(kind, _text_of(part)), str):
            fields["reasoning_content"] = f"{fields.get('reasoning_content', '')}{thought}"
        elif kind == "tool_call":
            fields["tool_calls"] = [*_one_or_more(fields.get("tool_calls", [])), parsed(_text_of(part))]
        else:
            others.append(part)
    return others


def _content(content: Any, role: str, where: str) -> str:
    if content is None:
        return ""
    if isinstance(content, list) and all(map(_is_text, content)):
        return "".join(map(_text_of, content))
    if role == "tool" and isinstance(content, Mapping | list):
        return orjson.dumps(content, default=str).decode()
    require(
        not isinstance(content, list), f"{where} has a message whose content has more than text; remove those parts"
    )
    return as_text(content, where)


def _text_of(part: Any) -> Any:
    return part.get("text", part.get("value")) if isinstance(part, Mapping) else part


def _is_text(part: Any) -> bool:
    if not isinstance(part, Mapping):
        return isinstance(part, str)
    kind = part.get("type", "text" if part.keys() == {"text"} else "")
    return kind in ("text", "input_text", "output_text") and isinstance(_text_of(part), str)


def _call(call: Any, where: str) -> dict[str, Any]:
    """Templates take the arguments as an object. OpenAI's files have them as a text, which would be quoted twice."""
    sentence = f'{where} has a tool call without a name; write it as {{"name": "...", "arguments": {{...}}}}'
    require(isinstance(call, Mapping), sentence)
    outer = {name: value for name, value in call.items() if value is not None}
    if "function" not in outer:
        function = {name: outer.pop(name) for name in [*outer] if name not in ("id", "type")}
    else:
        function = outer["function"]
    require(isinstance(function, Mapping) and isinstance(function.get("name"), str), sentence)
    function = dict(function)
    arguments = _take(function, "arguments", "parameters", "args")
    if isinstance(arguments, str) and arguments.startswith('"{'):  # some are quoted twice in the file itself
        with suppress(orjson.JSONDecodeError):
            arguments = orjson.loads(arguments)
    function["arguments"] = {} if is_empty(arguments) else parsed(arguments)
    return {"type": "function", **outer, "function": function}
