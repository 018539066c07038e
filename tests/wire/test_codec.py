import contextlib
import enum
import math
import typing
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import orjson
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from p2pfl.errors import ImpossibleValue, MessageError, RemoteProtocolError
from p2pfl.link.base import LinkLimits
from p2pfl.wire.codec import Incoming, MismatchError, announced, decode, encode, pack, unpack
from p2pfl.wire.fields import fields_of
from p2pfl.wire.frame import check_packet
from p2pfl.wire.message import Message
from p2pfl.wire.packet import Packet
from p2pfl.wire.tensor import Tensors, TensorSpec


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


@dataclass(frozen=True)
class Point:
    x: int
    y: float | None = None


@dataclass(frozen=True)
class Path:
    points: list[Point]
    named: dict[str, Point]
    ends: tuple[Point, Point] | None


class Everything(Message):
    flag: bool
    whole: int
    real: float
    word: str
    octets: bytes
    nothing: None
    color: Color
    level: Level
    order: Literal["up", "down"]
    numbers: list[int]
    pair: tuple[int, str]
    many: tuple[float, ...]
    by_name: dict[str, int]
    maybe: str | None
    either: int | str | list[int]
    path: Path
    point: Point | None
    tensors: Tensors
    layers: list[Tensors]


class Update(Message):
    params: Tensors
    samples: int
    loss: float | None = None


class Lists(Message):
    value: list[int]


class Even(Message):
    number: int

    def __post_init__(self) -> None:
        if self.number % 2:
            raise ValueError("an odd number")


class Tree(Message):
    branches: list[Tree]


class Loose(Message):
    value: Any


reals = st.floats(allow_nan=False, allow_infinity=False)
words = st.text(st.characters(exclude_categories=["Cs"]), max_size=10)
integers = st.integers(-(1 << 63), (1 << 64) - 1)
points = st.builds(Point, integers, reals | st.none())
tensors = st.lists(st.integers(0, 9), max_size=3).map(
    lambda counts: Tensors(
        [TensorSpec(str(place), "u8", (count,)) for place, count in enumerate(counts)],
        [memoryview(bytes(range(count))) for count in counts],
    )
)
everything = st.builds(
    Everything,
    flag=st.booleans(),
    whole=integers,
    real=reals,
    word=words,
    octets=st.binary(max_size=20),
    nothing=st.none(),
    color=st.sampled_from(Color),
    level=st.sampled_from(Level),
    order=st.sampled_from(["up", "down"]),
    numbers=st.lists(integers, max_size=3),
    pair=st.tuples(integers, words),
    many=st.lists(reals, max_size=3).map(tuple),
    by_name=st.dictionaries(words, integers, max_size=3),
    maybe=words | st.none(),
    either=integers | words | st.lists(integers, max_size=2),
    path=st.builds(
        Path,
        st.lists(points, max_size=2),
        st.dictionaries(words, points, max_size=2),
        st.tuples(points, points) | st.none(),
    ),
    point=points | st.none(),
    tensors=tensors,
    layers=st.lists(tensors, max_size=2),
)
json_values = st.recursive(
    st.none() | st.booleans() | integers | reals | words,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(words | st.sampled_from(["tensors", "at"]), inner),
    max_leaves=15,
)
SAMPLE = Update(Tensors([TensorSpec("w", "f32", (2,))], [memoryview(np.array([1, 2], "f4"))]), 7, 0.25)


def received(message: Message) -> Incoming:
    """The message as it comes out at the other end of a link."""
    return unpack(pack("tell", 1, encode(message)))[2]


def changed(message: Message, **fields: object) -> Incoming:
    """As `received`, with some of the fields replaced on the way."""
    incoming = received(message)
    return Incoming(incoming.tag, {**incoming.fields, **fields}, incoming.buffers)


# -- round trips -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@given(everything)
def test_round_trip_of_every_kind_of_field(message) -> None:
    again = decode(Everything, received(message))
    assert again == message
    for name in fields_of(Everything):
        assert type(getattr(again, name)) is type(getattr(message, name))


def test_defaults_need_not_be_sent() -> None:
    incoming = received(SAMPLE)
    del incoming.fields["loss"]
    assert decode(Update, incoming) == Update(SAMPLE.params, 7, None)


def test_buffers_pass_by_reference() -> None:
    memory = np.zeros(2, "f4")
    message = Update(Tensors([TensorSpec("w", "f32", (2,))], [memoryview(memory)]), 1)
    there = decode(Update, received(message))
    memory[0] = 5
    assert np.frombuffer(there.params["w"], "f4").tolist() == [5, 0]


def test_tensors_of_several_fields_share_one_list_of_buffers() -> None:
    message = Both(SAMPLE.params, [SAMPLE.params, SAMPLE.params])
    assert [d["at"] for d in (received(message).fields["first"], *received(message).fields["rest"])] == [0, 1, 2]
    assert decode(Both, received(message)) == message


class Both(Message):
    first: Tensors
    rest: list[Tensors]


@pytest.mark.parametrize("nothing", ["hello", Loose, None])
def test_what_is_no_message_is_not_sent(nothing: Any) -> None:
    with pytest.raises(MessageError, match="is not a message; send an instance of a subclass of Message"):
        encode(nothing)


def test_the_head_is_json_that_others_can_read() -> None:
    packet = pack("tell", 3, encode(SAMPLE))
    assert orjson.loads(packet.head) == [
        "tell", 3, "Update",
        {"params": {"tensors": [["w", "f32", [2]]], "at": 0}, "samples": 7, "loss": 0.25},
    ]  # fmt: skip
    assert packet.buffers[0].tobytes() == np.array([1, 2], "<f4").tobytes()


@given(st.integers(0, (1 << 64) - 1), words)
def test_packets_without_a_message(number, reason) -> None:
    kind, there, content = unpack(pack("fail", number, reason=reason))
    assert (kind, there, content.tag, content.fields) == ("fail", number, "", {"reason": reason})


# -- what cannot be sent -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("value", "sentence"),
    [
        (math.nan, r"Loose\.value: nan does not exist in JSON"),
        (-math.inf, r"Loose\.value: -inf does not exist"),
        (1 << 64, r"Loose\.value: 18446744073709551616 does not fit 64 bits; send it as a str"),
        (-(1 << 63) - 1, "does not fit 64 bits"),
        ("\ud800", r"Loose\.value: a str contains '\\ud800'"),
        ({1, 2}, r"Loose\.value: set is not a wire type"),
        (np.complex64(1), "complex64 is not a wire type"),
        (np.datetime64(1, "ns"), "datetime64 is not a wire type"),
        (object(), "object is not a wire type"),
        (Point, "type is not a wire type"),
        (bytearray(2), "bytearray is not a wire type"),
        ([1, [2, math.nan]], r"Loose\.value\.1\.1: nan"),
        ({"a": {"b": 1j}}, r"Loose\.value\.a\.b: complex"),
        (Point(1, math.inf), r"Loose\.value\.y: inf"),
        ((Path([Point(1), Point(1 << 70)], {}, None),), r"Loose\.value\.0\.points\.1\.x: 1180591620717411303424"),
        ({1: "x"}, r"Loose\.value: the dict key 1 is not a str"),
        ({"tensors": [], "at": 0}, "only the keys 'tensors' and 'at'"),
    ],
)
def test_refuses_to_send_by_name(value, sentence) -> None:
    with pytest.raises(MessageError, match=sentence):
        encode(Loose(value))


@pytest.mark.parametrize("depth", [300, 100_000])
def test_refuses_to_send_what_is_nested_too_deeply(depth) -> None:
    nested: list[Any] = []
    for _ in range(depth):
        nested = [nested]
    with pytest.raises(MessageError, match="Loose is nested too deeply"):
        encode(Loose(nested))


@pytest.mark.slow
@given(st.recursive(st.floats() | st.integers() | st.text() | st.binary() | st.none(), st.lists))
def test_what_is_sent_is_never_altered(value) -> None:
    try:
        body = encode(Loose(value))
    except MessageError:
        return
    assert received(Loose(value)).fields["value"] == _base64(value)
    assert orjson.loads(body.json)["value"] == _base64(value)


def _base64(value: Any) -> Any:
    import base64

    if isinstance(value, list):
        return [_base64(item) for item in value]
    return base64.b64encode(value).decode() if isinstance(value, bytes) else value


# -- long text and bytes -----------------------------------------------------------------------------------------------


class Document(Message):
    pages: list[dict[str, str]]
    scan: bytes | None
    params: Tensors | None = None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("message", "buffers"),
    [
        (Document([{"text": "a" * 32_768}], b"a" * 32_768), 0),
        (Document([{"text": "a" * 32_769}], b"a" * 32_769), 2),
        (Document([{"text": "\U0001f600" * 8_193}, {"text": "b" * 300_000}], None), 2),
        (Document([], b"\xff\0" * 1_000_000, SAMPLE.params), 2),
        (Document([{str(number): "c" * 300 for number in range(4000)}], b"d" * 100), 4000),  # together they are long
        (Document([{"text": "a" * 32_769, "tensors": "b", "at": "0"}], None, SAMPLE.params), 2),
    ],
)
def test_long_text_and_bytes_travel_beside_the_head(message, buffers) -> None:
    packet = pack("tell", 1, encode(message))
    assert len(packet.buffers) == buffers
    check_packet(packet, LinkLimits())
    assert sorted(spec.nbytes for schema in announced(packet.head) for spec in schema) == sorted(
        buffer.nbytes for buffer in packet.buffers
    )
    for there in (packet, Packet(packet.head, packet.buffers)):  # in the process, and from a socket
        assert decode(Document, unpack(there)[2]) == message


@pytest.mark.slow
def test_text_that_is_too_long_is_named() -> None:
    with pytest.raises(
        MessageError, match=r"Document\.pages\.0\.text: str has 67108865 bytes, over the limit of 67108864"
    ):
        encode(Document([{"text": "a" * (2**26 + 1)}], None))


def test_the_field_that_makes_a_head_too_large_is_named() -> None:
    packet = pack("tell", 1, encode(Everyone(["x"], list(range(100_000)))))
    with pytest.raises(MessageError, match=r"Everyone\.numbers: a message has 588\d\d\d bytes without its tensors"):
        check_packet(packet, LinkLimits())


class Everyone(Message):
    names: list[str]
    numbers: list[int]


@pytest.mark.parametrize(
    ("described", "long"),
    [
        ({"tensors": [["str", "u8", [3]]], "at": 0}, [0]),  # no text
        ({"tensors": [["str", "u8", [2]]], "at": 0}, [0]),
        ({"tensors": [["str", "u8", [3]]], "at": 1}, [1]),
        ({"tensors": [["str", "u8", [3]]], "at": -1}, [-1]),
        ({"tensors": 1, "at": 0}, [0, None, "0"]),
    ],
)
def test_long_text_must_be_as_described(described, long) -> None:
    head = orjson.dumps(["tell", 1, "Document", {"pages": [{"text": described}], "scan": None}, long])
    with pytest.raises(RemoteProtocolError, match="Document: a long str or bytes differs") as caught:
        decode(Document, unpack(Packet(head, (memoryview(b"a\xffb"),)))[2])
    assert not isinstance(caught.value, MismatchError)


# -- what must not be received -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fields", "sentence"),
    [
        ({"samples": "7"}, r"Update: Expected `int`, got `str` - at `\$\.samples`"),
        ({"samples": 7.0}, r"Expected `int`, got `float` - at `\$\.samples`"),
        ({"samples": True}, r"Expected `int`, got `bool` - at `\$\.samples`"),
        ({"samples": None}, r"Expected `int`, got `null` - at `\$\.samples`"),
        ({"loss": "low"}, r"Expected `float \| null`, got `str` - at `\$\.loss`"),
        ({"params": [1, 2]}, r"Update: tensors are not described as {tensors, at}: .* at `\$\.params`"),
        (
            {"params": {"tensors": [["w", "f32", [3]]], "at": 0}},
            r"Update: tensor 'w': .* needs 12 bytes, but its buffer has 8 - at `\$\.params`",
        ),
        ({"params": {"tensors": [["w", "f32", [2]]], "at": 1}}, "1 tensors in the schema, but 0 buffers"),
        ({"params": {"tensors": [["w", "f32", [2]]], "at": (1 << 64) - 1}}, "1 tensors in the schema, but 0 buffers"),
    ],
)
def test_refuses_to_receive_by_name(fields, sentence) -> None:
    with pytest.raises(RemoteProtocolError, match=sentence):
        decode(Update, changed(SAMPLE, **fields))


def test_refuses_missing_fields() -> None:
    with pytest.raises(RemoteProtocolError, match="Update: Object missing required field `params`"):
        decode(Update, Incoming("Update", {"samples": 3}, ()))


POINT = {"x": 1, "y": 2.0, "z": 3.0}


@pytest.mark.parametrize(
    ("fields", "route"),
    [
        ({"points": [{"x": 1}, POINT]}, Path([Point(1), Point(1, 2)], {}, None)),
        ({"named": {"home": POINT}}, Path([], {"home": Point(1, 2)}, None)),
        ({"ends": [{"x": 1}, POINT]}, Path([], {}, (Point(1), Point(1, 2)))),
        ({"more": POINT}, Path([], {}, None)),
    ],
)
def test_ignores_unknown_fields_at_any_depth(fields, route) -> None:
    plain = {"points": [], "named": {}, "ends": None}
    assert decode(Travel, Incoming("Travel", {"route": plain | fields, "more": [1]}, ())) == Travel(route)


def test_tensors_in_unknown_fields_are_dropped() -> None:
    newer = Newer(Tensors([TensorSpec("a", "f32", (3,))], [memoryview(bytes(12))]), SAMPLE.params, [SAMPLE.params])
    assert decode(Older, received(newer)) == Older(SAMPLE.params)


class Newer(Message, tag="Aged"):
    first: Tensors
    params: Tensors
    more: list[Tensors]


class Older(Message, tag="Aged"):
    params: Tensors


def test_what_no_version_can_send_is_told_from_what_another_one_can() -> None:
    described = [["w", "f32", [2]]]
    for fields in ({"samples": "7"}, {"params": 1}, {"params": {"tensors": [["w", "f8", [2]]], "at": 0}}):
        with pytest.raises(MismatchError):
            decode(Update, changed(SAMPLE, **fields))
    for at in (1, 1 << 40):
        with pytest.raises(RemoteProtocolError) as caught:
            decode(Update, changed(SAMPLE, params={"tensors": described, "at": at}))
        assert not isinstance(caught.value, MismatchError)


class Travel(Message):
    route: Path


def test_a_message_type_says_which_values_no_version_can_send() -> None:
    with pytest.raises(RemoteProtocolError, match=r"Counted: -1 is no count") as caught:
        decode(Counted, Incoming("Counted", {"number": -1}, ()))
    assert not isinstance(caught.value, MismatchError)


class Counted(Message):
    number: int

    def __post_init__(self) -> None:
        if self.number < 0:
            raise ImpossibleValue(f"{self.number} is no count")


def test_a_message_type_may_refuse_values() -> None:
    assert decode(Even, Incoming("Even", {"number": 4}, ())) == Even(4)
    with pytest.raises(MismatchError, match="Even: an odd number"):
        decode(Even, Incoming("Even", {"number": 3}, ()))


def nested_trees(number: int) -> dict[str, Any]:
    """The fields of so many trees within each other. Each takes two levels."""
    nested: dict[str, Any] = {"branches": []}
    for _ in range(number - 1):
        nested = {"branches": [nested]}
    return nested


def test_the_deepest_message_that_can_be_sent_is_decoded() -> None:
    deepest = decode(Tree, Incoming("Tree", nested_trees(127), ()))
    assert orjson.loads(encode(deepest).json) == nested_trees(127)
    with pytest.raises(MessageError, match="Tree"):
        encode(Tree([deepest]))


@pytest.mark.parametrize("trees", [129, 5000])
def test_deeper_nesting_is_refused_whatever_the_stack_allows(trees: int) -> None:
    with pytest.raises(RemoteProtocolError, match="Tree") as caught:
        decode(Tree, Incoming("Tree", nested_trees(trees), ()))
    assert isinstance(caught.value.__cause__, ImpossibleValue)
    with pytest.raises(RemoteProtocolError, match="Even") as caught:  # long texts are searched in unknown fields too
        decode(Even, Incoming("Even", {"number": 4, "unknown": nested_trees(trees)}, (), [0]))
    assert isinstance(caught.value.__cause__, ImpossibleValue)


def test_names_of_a_peer_do_not_flood_the_log() -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        decode(Worded, Incoming("Worded", {"named": {"x" * 100_000: "y" * 100_000}}, ()))
    assert len(str(caught.value)) < 400


class Word(enum.Enum):
    YES = "yes"


class Worded(Message):
    named: dict[str, Word]


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(["flag", *fields_of(Everything)]) | words, json_values))
def test_arbitrary_json_as_fields(fields) -> None:
    with contextlib.suppress(RemoteProtocolError):
        decode(Everything, Incoming("Everything", fields, ()))


@pytest.mark.slow
@given(everything, st.data())
def test_one_field_replaced_by_arbitrary_json(message, data) -> None:
    name = data.draw(st.sampled_from(list(fields_of(Everything))))
    incoming = changed(message, **{name: data.draw(json_values)})
    try:
        again = decode(Everything, incoming)
    except RemoteProtocolError:
        return
    assert isinstance(again, Everything)


@given(st.binary())
@example(b"[1" * 3000)
@example(b'["tell",1,"X",{}')
@example(b'["tell",true,"X",{}]')
@example(b'["tell",-1,"X",{}]')
@example(b'["tell",1e400,"X",{}]')
@example(b'["tell",1,"X",[]]')
@example(b'{"tell":0,"b":0,"c":0,"d":0}')
@example(b'"tell"')
@example(b"\xff\xfe")
@example(b'["tell",1,"\\ud800",{}]')
def test_arbitrary_bytes_as_a_head(head) -> None:
    with pytest.raises(RemoteProtocolError):
        unpack(Packet(head))
    with pytest.raises(RemoteProtocolError):
        list(announced(head))


@given(st.binary(max_size=40), st.integers(0, 200))
def test_damaged_heads(junk, place) -> None:
    head = pack("tell", 1, encode(SAMPLE)).head
    damaged = Packet(head[:place] + junk + head[place + len(junk) :], SAMPLE.params.buffers)
    with contextlib.suppress(RemoteProtocolError):
        decode(Update, unpack(damaged)[2])


# -- announcements -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@given(everything)
def test_announces_the_tensors_of_all_fields(message) -> None:
    packet = pack("tell", 1, encode(message))
    schemas = sorted(announced(packet.head))
    assert schemas == sorted(each.schema for each in (message.tensors, *message.layers))
    assert sorted(spec.nbytes for schema in schemas for spec in schema) == sorted(b.nbytes for b in packet.buffers)


@pytest.mark.slow
@given(json_values)
def test_arbitrary_json_announces_nothing_or_fails(value) -> None:
    try:
        schemas = list(announced(orjson.dumps(["tell", 1, "X", {"value": value}])))
    except RemoteProtocolError:
        return
    assert isinstance(schemas, list)


def test_refuses_to_announce_without_bound() -> None:
    huge = {"tensors": [["w", "f32", [1 << 47, 1 << 47]]], "at": 0}
    with pytest.raises(RemoteProtocolError, match="more than 2\\^48 bytes"):
        list(announced(orjson.dumps(["tell", 1, "X", {"deep": [{"er": huge}]}])))


def test_announcement_reads_what_decoding_reads() -> None:
    assert typing.cast("Any", list(announced(pack("tell", 1, encode(SAMPLE)).head))) == [SAMPLE.params.schema]


# -- what is sent to many in one process -------------------------------------------------------------------------------


def test_who_cannot_change_a_message_is_given_the_same() -> None:
    body = encode(SAMPLE)
    contents = [unpack(pack("tell", number, body))[2] for number in (1, 2)]
    first, second = (decode(Update, content) for content in contents)
    assert first is second
    assert first == SAMPLE
    with pytest.raises(RemoteProtocolError, match="Even"):
        decode(Even, contents[1])


def test_who_could_change_a_message_is_given_one_of_his_own() -> None:
    body = encode(Loose([1, 2]))
    first, second = (decode(Lists, unpack(pack("tell", number, body))[2]) for number in (1, 2))
    first.value.append(3)
    assert second.value == [1, 2]


class Tallies(Message):
    total: int
    mean: float
    flags: list[bool]


def test_scalars_of_numpy_travel_as_the_numbers_of_python() -> None:
    values = np.array([1, 2], np.float32)
    sent = Tallies(values.astype(np.int64).sum(), values.mean(), [values.any()])
    assert encode(sent).json == encode(Tallies(3, 1.5, [True])).json
