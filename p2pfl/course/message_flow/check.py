"""Checks from the source code of roles that their messages fit together. No code of the course is run."""

import inspect
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from p2pfl.course.message_flow.diagram import Flow, MessageArrow, draw, draw_svg
from p2pfl.course.message_flow.modules import load_module
from p2pfl.course.message_flow.sends import Sends, sends_of, signature_of
from p2pfl.errors import ConfigError, MessageError
from p2pfl.node.membership import Membership
from p2pfl.rounds.algorithm import Algorithm
from p2pfl.rounds.messages import UpdateLate
from p2pfl.system import declarations
from p2pfl.wire.fields import check_fields
from p2pfl.wire.message import Message, ReplyTypes, Request, answer_of, handled_by, wire_tag_of

__all__ = ["Flow", "MessageArrow", "check_course", "check_module", "check_roles", "draw", "draw_svg"]

Kind = type[Message]
_CHECKED = "checked."


def check_course(course: Algorithm, settings: object = None) -> Flow:
    """Find the message flow of an algorithm, with all its problems. `settings`: by default the default ones."""
    return check_roles(course.name, course.cast(settings))


def check_module(path_or_name: str) -> Flow:
    """Import a module, given as `path/to/file.py` or `package.module`, and find the flow between its roles.

    If the module has an `Algorithm`, its roles are checked. Otherwise, all classes with handlers or `run(self, node)`
    are. Raises ConfigError if the module does not exist or has no role.
    """
    module = load_module(path_or_name, _CHECKED)
    courses = [value for value in vars(module).values() if isinstance(value, Algorithm)]
    listed = [role for course in courses for role in course.roles] if courses else vars(module).values()
    roles = list(dict.fromkeys(role for role in listed if isinstance(role, type) and _is_role(role)))
    if not roles:
        raise ConfigError(f"{path_or_name} has no role; add a class with a handler, or with async def run(self, node)")
    return check_roles(module.__name__.removeprefix(_CHECKED), roles)


def check_roles(name: str, roles: Sequence[type]) -> Flow:
    """Find the flow between these roles. Raises ConfigError if the source of a role cannot be read."""
    parts = [_Part(role, tuple(handled_by(role)), sends_of(role)) for role in roles]
    replies = {reply for kind in _known(parts) for reply in _answer(kind).kinds}
    senders = {kind: [part.name for part in parts if part.sends_kind(kind, replies)] for kind in _known(parts)}
    handlers = {kind: [part.name for part in parts if part.handles(kind)] for kind in _known(parts)}
    return Flow(
        name,
        tuple(part.name for part in parts),
        {kind.tag: tuple(names) for kind, names in senders.items() if names},
        {kind.tag: tuple(names) for kind, names in handlers.items() if names},
        tuple(_edges(senders, handlers)),
        tuple(dict.fromkeys((*_type_problems(parts), *_role_problems(parts), *_flow_problems(parts, replies)))),
    )


@dataclass(frozen=True, slots=True)
class _Part:
    """A role of the course, its handlers by name, and the messages that it sends."""

    role: type
    handled: tuple[tuple[str, Kind], ...]
    sends: Sends

    @property
    def name(self) -> str:
        return self.role.__name__

    def handles(self, kind: Kind) -> bool:
        return any(kind is handled for _, handled in self.handled)

    def makes(self, kind: Kind, replies: set[Kind]) -> bool:
        """Whether the role builds such a message and sends it.

        An answer type counts only if it is in a `tell` or `ask`.
        """
        return kind in self.sends.built and (kind not in replies or kind in self.sends.told)

    def sends_kind(self, kind: Kind, replies: set[Kind]) -> bool:
        return self.makes(kind, replies) or kind in self.sends.told


def _known(parts: Iterable[_Part]) -> list[Kind]:
    """All message types of the course: first those with a handler, in the order of the source, then the others."""
    handled = dict.fromkeys(kind for part in parts for _, kind in part.handled)
    others = {kind for part in parts for kind in part.sends.built | part.sends.told} - handled.keys()
    return [*handled, *sorted(others, key=lambda kind: (kind.tag, kind.__module__))]


def _answer(kind: Kind) -> ReplyTypes:
    """The reply types of a message; none for a one-way message, or for a request that does not declare them."""
    try:
        return answer_of(kind) if issubclass(kind, Request) else ReplyTypes((), streamed=False)
    except MessageError:
        return ReplyTypes((), streamed=False)


def _edges(senders: dict[Kind, list[str]], handlers: dict[Kind, list[str]]) -> Iterator[MessageArrow]:
    for kind in senders:
        reply = " | ".join(reply.tag for reply in _answer(kind).kinds) or None
        for sender in senders[kind]:
            for receiver in handlers[kind]:
                yield MessageArrow(sender, kind.tag, receiver, reply)


def _type_problems(parts: Sequence[_Part]) -> Iterator[str]:
    """Find message types that no node could use."""
    by_tag: dict[str, Kind] = {}
    kinds = _known(parts)
    replies = [reply for asked in kinds for reply in _answer(asked).kinds]
    for kind in dict.fromkeys((*kinds, *replies)):
        first = by_tag.setdefault(wire_tag_of(kind), kind)
        if first is not kind:
            yield (
                f"{_place(first)} and {_place(kind)} have the same tag, {kind.tag!r}; "
                f'give one of them another tag: class {kind.__name__}(..., tag="...")'
            )
        try:
            check_fields(kind)  # type: ignore[arg-type]  # a class is hashable, whatever its instances are
            if issubclass(kind, Request):
                answer_of(kind)
        except MessageError as error:
            yield str(error)


def _role_problems(parts: Sequence[_Part]) -> Iterator[str]:
    """Find problems of single roles."""
    built_in = {kind for _, kind in handled_by(Membership)}
    for part in parts:
        if not (_runs(part.role) or getattr(part.role, "accompanies", False)):  # another role ends such a one's node
            yield (
                f"{part.name} has no method run, so its node would never stop; "
                "write async def run(self, node: Node) that returns when the course is over"
            )
        first: dict[Kind, str] = {}
        for method, kind in part.handled:
            where = f"{part.name}.{method}"
            if kind in built_in:
                yield f"{where} handles {kind.tag}, which every node handles itself; define your own message"
            elif kind in first:
                yield f"{part.name} has two handlers for {kind.tag}, {first[kind]} and {method}; remove one"
            first.setdefault(kind, method)
            yield from _handler_problems(part, method, kind)


def _handler_problems(part: _Part, method: str, kind: Kind) -> Iterator[str]:
    where, signature = f"{part.name}.{method}", signature_of(part.role, method)
    answer = _answer(kind)
    wanted: tuple[type, ...] = answer.kinds if issubclass(kind, Request) else (type(None),)
    if issubclass(kind, Request) and not signature.is_async:
        yield f"{where} answers {kind.tag}, but is not asynchronous; write async def"
    if signature.message not in (kind, None):
        yield (
            f"{where} handles {kind.tag}, but its parameter is annotated {_shown(signature.message)}; "
            f"annotate {kind.__name__}, or decorate with @{_shown(signature.message)}.handler"
        )
    if wanted and not answer.streamed and signature.reply not in (*wanted, None):
        shown = " or ".join(map(_shown, wanted))
        needed = f"{kind.tag} is answered by {shown}" if answer.kinds else f"{kind.tag} has no answer"
        yield f"{where} returns {_shown(signature.reply)}, but {needed}; return {shown}"


def _flow_problems(parts: Sequence[_Part], replies: set[Kind]) -> Iterator[str]:
    """Find messages without a handler, and handlers without a sender."""
    optional = {kind for _, kind in handled_by(Membership)} | {UpdateLate}  # a user's own role need not know these
    for kind in _known(parts):
        makers = [part.name for part in parts if part.makes(kind, replies)]
        handlers = [part.name for part in parts if part.handles(kind)]
        if makers and not handlers and kind not in optional:
            yield (
                f"{kind.tag} is sent by {' and '.join(makers)}, but no role handles it; "
                f"add a method with @{kind.__name__}.handler to a role"
            )
        if handlers and not makers and kind not in optional:
            yield (
                f"{kind.tag} is handled by {' and '.join(handlers)}, but no role sends it; "
                f"send {kind.__name__}(...), or remove the handler"
            )


def _is_role(value: type) -> bool:
    return not getattr(value, "_is_protocol", False) and (_runs(value) or bool(handled_by(value)))


def _runs(role: type) -> bool:
    run = getattr(role, "run", None)
    return inspect.iscoroutinefunction(run) and list(declarations.signature_of(run).parameters)[1:2] == ["node"]


def _place(kind: Kind) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _shown(annotation: Any) -> str:
    return "None" if annotation is type(None) else getattr(annotation, "__name__", str(annotation))
