"""Typed messages: subclasses of Message are frozen dataclasses, and decorated methods handle them.

For example:

    class Update(Message):
        params: dict[str, torch.Tensor]
        samples: int

    class Train(Request[Update]):
        round: int
        params: dict[str, torch.Tensor]

    class Trainer:
        @Train.handler
        async def train(self, ask: Train, peer: Peer) -> Update: ...

A request may have one of several replies, `Request[Yes | No]`, or a stream of them, `Request[Stream[Row]]`.
"""

import inspect
import types
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import (
    Any,
    ClassVar,
    Literal,
    NamedTuple,
    Protocol,
    Self,
    Union,
    cast,
    dataclass_transform,
    get_args,
    get_origin,
    overload,
)

from p2pfl.errors import MessageError
from p2pfl.system.declarations import annotated_names
from p2pfl.wire.array_methods import add_array_methods
from p2pfl.wire.fields import check_fields
from p2pfl.wire.packet import BUILT_IN
from p2pfl.wire.reveals import Reveals

__all__ = [
    "Message", "ReplyTypes", "Request", "Statement", "Stream", "Vocabulary", "answer_of", "handled_by",
    "handlers_of", "is_own_type", "replies_to", "reveals_of", "statement", "task_in", "wire_tag_of",
]  # fmt: skip

_MARK = "__p2pfl_message__"


@dataclass_transform(frozen_default=True)
class Message:
    """A message without a reply. Subclass it with annotated fields; the subclass is a frozen dataclass.

    Fields may be bool, int, float, str, bytes, None, enums, `torch.Tensor`, `np.ndarray`, `Tensors`, and lists, tuples,
    dicts with str keys and dataclasses of these. Arrays are shared, not copied: neither the sender nor a receiver may
    write to one that is in a message.

    The tag on the wire is the class's name, or the one in `class Update(Message, tag="update/2")`.
    The class may have any name, also that of one of p2pfl's own messages.
    The keyword `reveals` declares what it can tell of its sender's data; see Reveals.
    The keyword `task` says what a request asks for, as in "waiting for north to finish the round".
    """

    tag: ClassVar[str]
    _reveals: ClassVar[Reveals | None] = None
    _task: ClassVar[str] = ""
    _is_own: ClassVar[bool] = False
    _wire_tag: ClassVar[str]
    _is_asked: ClassVar[Literal[False]]  # only for type checkers: see Statement

    def __init_subclass__(cls, *, tag: str | None = None, reveals: Reveals | None = None, task: str = "") -> None:
        super().__init_subclass__()
        if "tag" in annotated_names(cls):
            raise MessageError(f"{cls.__name__} has a field named tag, which every message type has already; rename it")
        cls.tag = tag or cls.__name__
        cls._reveals = reveals  # not inherited, because a subclass may have more fields
        is_internal = cls.__module__.startswith("p2pfl.")  # its name would tell a user nothing
        cls._is_own = not is_internal
        is_built_in = is_internal or _extends_built_in(cls)
        cls._wire_tag = BUILT_IN + cls.tag if is_built_in and "/" not in cls.tag else cls.tag
        cls._task = task or ("answer" if is_internal else "")
        own = set(vars(cls))
        dataclass(frozen=True, eq="__eq__" in own, repr=False)(cls)  # with `eq`, it adds a hash to the author's `==`
        add_array_methods(cls, own)

    @overload
    @classmethod
    def handler[RoleT, PeerT](
        cls, method: Callable[[RoleT, Self, PeerT], Coroutine[Any, Any, None]]
    ) -> Callable[[RoleT, Self, PeerT], Coroutine[Any, Any, None]]: ...

    @overload
    @classmethod
    def handler[RoleT, PeerT](
        cls, method: Callable[[RoleT, Self, PeerT], None]
    ) -> Callable[[RoleT, Self, PeerT], None]: ...

    @classmethod
    def handler(cls, method: Callable[..., Any]) -> Callable[..., Any]:
        """Mark a role's method as the handler of this message.

        The method may be a coroutine function. If it waits for nothing, for example because it only stores a model, it
        may be an ordinary method: that is called as soon as the message arrives, without a task.

        A coroutine method may send messages itself, and runs until they are sent. A role that passes many messages on,
        or at its own speed, should have a queue: the handler only fills it, and `run` sends.

            class Gossip:
                def __init__(self) -> None:
                    self.news = asyncio.Queue[tuple[Rumour, Peer]]()
                    self.known = set[int]()

                @Rumour.handler
                def hear(self, rumour: Rumour, peer: Peer) -> None:
                    if rumour.id not in self.known:
                        self.known.add(rumour.id)
                        self.news.put_nowait((rumour, peer))

                async def run(self, node: Node) -> None:
                    while True:
                        rumour, source = await self.news.get()
                        await node.tell_all([peer for peer in node.peers if peer is not source], rumour)

        Such a queue grows if messages arrive faster than they can be passed on, because nothing slows their senders.
        """
        _mark(method, cls)
        return method


class Statement(Protocol):
    """A message without a reply: any message that is not a Request. Only for type checkers."""

    tag: ClassVar[str]
    _is_asked: ClassVar[Literal[False]]


class Stream[PartT: Message](Protocol):
    """Many replies to one request, sent as they are made: `class Rows(Request[Stream[Row]])`.

    The handler is an async generator, and the other node reads with `async for`:

        class Table:
            @Rows.handler
            async def rows(self, ask: Rows, peer: Peer) -> AsyncIterator[Row]:
                for row in self.found(ask):
                    yield Row(row)

        async with peer.stream(Rows("patients")) as rows:
            async for row in rows:
                print(row)

    See `Peer.stream` for errors, back-pressure and how a stream ends.
    """

    def __aiter__(self) -> AsyncIterator[PartT]:
        """Continue to read. A stream can be read only once."""

    def __anext__(self) -> Awaitable[PartT]:
        """The next part."""


class Request[ReplyT: Message | Stream[Any]](Message):
    """A message with one reply: `class Train(Request[Update])`.

    `class Vote(Request[Yes | No])` has a reply of one of two types; use `match` to tell them apart. `class
    Rows(Request[Stream[Row]])` has any number of replies: see Stream.
    """

    _is_asked: ClassVar[Literal[True]]  # type: ignore[assignment]  # so a request is not a Statement

    @overload  # type: ignore[override]  # the handler of a request returns a reply; that of a statement does not
    @classmethod
    def handler[RoleT, PeerT](
        cls, method: Callable[[RoleT, Self, PeerT], Coroutine[Any, Any, ReplyT]]
    ) -> Callable[[RoleT, Self, PeerT], Coroutine[Any, Any, ReplyT]]: ...

    @overload
    @classmethod
    def handler[StreamingT: Request[Stream[Any]], RoleT, PeerT](
        cls: type[StreamingT], method: Callable[[RoleT, StreamingT, PeerT], ReplyT]
    ) -> Callable[[RoleT, StreamingT, PeerT], ReplyT]: ...

    @classmethod
    def handler(cls, method: Callable[..., Any]) -> Callable[..., Any]:
        """Mark a role's method as the handler of this request.

        It must be a coroutine function that returns the reply, or an async generator if the reply is a stream.
        """
        _mark(method, cls)
        return method


def reveals_of(kind: type[Message]) -> Reveals | None:
    """The declaration of a message type; None if it has none."""
    return kind._reveals


def is_own_type(kind: type[Message]) -> bool:
    """Whether a program has defined this message type, and not p2pfl."""
    return kind._is_own


def wire_tag_of(kind: type[Message]) -> str:
    """The tag under which a type travels. It tells a built-in type from a program's with the same `tag`."""
    return kind._wire_tag


def _extends_built_in(kind: type[Message]) -> bool:
    """Whether a type has a built-in base class with the same tag, and so stands for that."""
    bases = (base for base in kind.__mro__[1:] if issubclass(base, Message) and base is not Message)
    return any(base.tag == kind.tag and not base._is_own for base in bases)


def task_in(kind: type[Message]) -> str:
    """The words for what a request asks for, such as "finish the round"; empty if its tag stands for them."""
    return kind._task


def _mark(method: Callable[..., object], kind: type[Message]) -> None:
    known: type[Message] | None = getattr(method, _MARK, None)
    if known not in (None, kind):
        raise MessageError(f"{method.__qualname__} handles {known.tag} already; write one method for each message")
    setattr(method, _MARK, kind)


class ReplyTypes(NamedTuple):
    """The possible replies to a request."""

    kinds: tuple[type[Message], ...]
    streamed: bool  # any number of replies, instead of exactly one

    def __str__(self) -> str:
        names = " | ".join(kind.__name__ for kind in self.kinds)
        return f"Stream[{names}]" if self.streamed else names


def answer_of(request: type[object]) -> ReplyTypes:
    """The possible replies to a request.

    Raises MessageError for a statement, and for a request without a reply type.
    """
    return _answer_of(request)  # type: ignore[arg-type]  # a class is hashable, whatever its instances are


@lru_cache(maxsize=1024)
def _answer_of(request: type[object]) -> ReplyTypes:
    if not issubclass(request, Request):
        name = request.__name__
        raise MessageError(
            f"{name} is a statement, which has no reply; write await peer.tell({name}(...)), or make it a Request"
        )
    for cls in request.__mro__:
        for parent in getattr(cls, "__orig_bases__", ()):
            if get_origin(parent) is Request and (answer := _answer(get_args(parent)[0])).kinds:
                return answer
    raise MessageError(f"{request.__name__} has no reply type; write class {request.__name__}(Request[Reply])")


def _answer(wanted: object) -> ReplyTypes:
    """The possible replies for the type parameter of a Request. None if it is not a message."""
    streamed = get_origin(wanted) is Stream
    if streamed:
        [wanted] = get_args(wanted)
    kinds = get_args(wanted) if get_origin(wanted) in (Union, types.UnionType) else (wanted,)
    fit = all(isinstance(kind, type) and issubclass(kind, Message) for kind in kinds)
    return ReplyTypes(kinds if fit else (), streamed)


def replies_to(request: object) -> tuple[type[Message], ...]:
    """The possible replies to a request for `Peer.ask`. Raises MessageError for other messages."""
    answer = answer_of(type(request))
    if answer.streamed:
        name = type(request).__name__
        raise MessageError(
            f"{name} is answered by a stream; write async with peer.stream({name}(...)) as parts, not peer.ask"
        )
    return answer.kinds


def statement(message: Statement) -> Message:
    """Check that a message can be sent with `tell`. Raises MessageError for a request, whose reply would be lost."""
    if isinstance(message, Request):
        name = type(message).__name__
        raise MessageError(f"{name} is a request, which has a reply; write await peer.ask({name}(...)), not peer.tell")
    return cast("Message", message)


@lru_cache(maxsize=1024)
def handlers_of(roles: tuple[type, ...]) -> tuple[tuple[type[Message], int, str], ...]:
    """The handlers of several roles: message type, index of the role, name of its method.

    Several roles may handle the same statement. Their handlers are in the order of the roles.

    Raises MessageError if two roles handle the same request, if one role handles a type twice, if the handler of a
    request is not a coroutine function (for a stream: not an async generator), and for an object that cannot be a role.
    """
    found: dict[type[Message], list[tuple[int, str]]] = {}
    for at, role in enumerate(roles):
        _check_role(role)
        for name, kind in handled_by(role):
            others = found.setdefault(kind, [])
            if others and (issubclass(kind, Request) or others[-1][0] == at):
                other, first = others[-1]
                raise MessageError(
                    f"{kind.tag} has two handlers: {roles[other].__name__}.{first} and {role.__name__}.{name}; drop one"
                )
            if issubclass(kind, Request):
                _check_answering(kind, role, name)
            others.append((at, name))
    return tuple((kind, at, name) for kind, places in found.items() for at, name in places)


def _check_role(role: type) -> None:
    """Raise MessageError, with the fix, for an object that cannot be a role."""
    if type in role.__mro__:
        raise MessageError("a role must be an object, but a class was given; write Node(Trainer()), not Node(Trainer)")
    if issubclass(role, Message):
        raise MessageError(f"{role.__name__} is a message, not a role; give the node an object that handles it")
    if role.__module__ == "builtins" and role is not object:
        mend = "write a class with handlers, and Node(Trainer())"
        if role is str:
            mend = 'write Node(Trainer(), listen="127.0.0.1:0") for an address to open, or peers=... for one to dial'
        elif role in (list, tuple, set, frozenset):
            mend = "write Node(Trainer(), Clock()), or Node(*roles)"
        raise MessageError(f"a role must be an object with handlers, but a {role.__name__} was given; {mend}")


def _check_answering(kind: type[Request[Any]], role: type, name: str) -> None:
    method = getattr(role, name)
    if answer_of(kind).streamed:
        if not inspect.isasyncgenfunction(method):
            raise MessageError(
                f"{role.__name__}.{name} answers {kind.tag} by a stream, so it must be `async def` and `yield` parts"
            )
    elif not inspect.iscoroutinefunction(method):
        raise MessageError(f"{role.__name__}.{name} answers {kind.tag}, so it must be `async def`")


@lru_cache(maxsize=1024)
def handled_by(role: type) -> tuple[tuple[str, type[Message]], ...]:
    """The names and message types of all handlers of a role's class, including inherited ones."""
    attributes = {name: value for cls in reversed(role.__mro__) for name, value in vars(cls).items()}
    kinds = ((name, getattr(value, _MARK, None)) for name, value in attributes.items())
    return tuple((name, kind) for name, kind in kinds if kind is not None)


class Vocabulary:
    """The message types that one node knows, by tag. Each node has its own; there is no global list.

    >>> class Ping(Message):
    ...     pass
    >>> Vocabulary([Ping])["Ping"] is Ping
    True
    """

    __slots__ = ("_types",)

    def __init__(self, types: Iterable[type[Message]] = ()) -> None:
        """Raises MessageError if two types have the same tag, or if a field cannot be encoded."""
        self._types: dict[str, type[Message]] = {}
        self.add(types)

    def add(self, types: Iterable[type[Message]]) -> None:
        """Add more types. Raises MessageError if two types have the same tag, or if a field cannot be encoded."""
        for kind in types:
            check_fields(kind)  # type: ignore[arg-type]  # a class is hashable, whatever its instances are
            known = self._types.setdefault(kind._wire_tag, kind)
            if known is not kind:
                raise MessageError(
                    f"{known.__module__}.{known.__qualname__} and {kind.__module__}.{kind.__qualname__} have the same "
                    f"tag, {kind.tag!r}; give one of them another tag, as in class {kind.__name__}(Message, tag=...)"
                )

    def __getitem__(self, tag: str) -> type[Message]:
        return self._types.get(tag) or self._types[BUILT_IN + tag]

    def __contains__(self, tag: object) -> bool:
        return any(kind.tag == tag for kind in self)

    def __iter__(self) -> Iterator[type[Message]]:
        return iter(self._types.values())

    def __len__(self) -> int:
        return len(self._types)

    def __repr__(self) -> str:
        return f"<Vocabulary {' '.join(sorted(kind.tag for kind in self))}>"
