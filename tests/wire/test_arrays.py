"""Arrays of torch and numpy are ordinary fields of messages."""

import subprocess
import sys
import tracemalloc
import weakref
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, make_dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from p2pfl.errors import MessageError, RemoteProtocolError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.wire.arrays import array_type, tensor_over
from p2pfl.wire.codec import Incoming, MismatchError, decode, encode
from p2pfl.wire.fields import check_fields, has_tensors
from p2pfl.wire.message import Message, Request, Stream
from p2pfl.wire.tensor import Tensors
from tests.node.kit import linked, until
from tests.node.test_large import NEVER_FITS
from tests.node.test_large import node as limited_node

DTYPES = ["?", "i1", "u1", "i2", "u2", "i4", "u4", "i8", "u8", "f2", "f4", "f8", ">i4", ">f8"]
LAYOUTS = [lambda a: a, lambda a: a.T, lambda a: a[::-2] if a.ndim else a, lambda a: np.broadcast_to(a, (2, *a.shape))]
ARRAYS = st.builds(
    lambda array, layout: layout(array),
    arrays.arrays(st.sampled_from(DTYPES), arrays.array_shapes(min_dims=0, max_dims=3, min_side=0, max_side=4)),
    st.sampled_from(LAYOUTS),
)


class InNumpy(Message):
    value: np.ndarray


class InTorch(Message):
    value: torch.Tensor


class Raw(Message):
    value: Tensors


class Matrix(Message):
    value: np.ndarray[tuple[int, int], np.dtype[np.float32 | np.integer[Any]]]


class Weights(Message):
    value: dict[str, torch.Tensor]


@dataclass(frozen=True)
class Layer:
    bias: npt.NDArray[Any] | None


class Mixed(Message):
    by_name: Mapping[str, np.ndarray]
    layers: list[Layer]
    gaps: dict[str, torch.Tensor | None]
    raw: Tensors
    text: str = ""
    absent: dict[str, torch.Tensor] | None = None


class Reflect(Request[Weights]):
    value: Mapping[str, np.ndarray]


class Split(Request[Stream[InNumpy]]):
    value: torch.Tensor


class Mirror:
    """Answers in the other library."""

    def __init__(self) -> None:
        self.heard: list[torch.Tensor] = []

    @Reflect.handler
    async def reflect(self, request: Reflect, peer: Peer) -> Weights:
        return Weights(request.value)

    @Split.handler
    async def split(self, request: Split, peer: Peer) -> AsyncIterator[InNumpy]:
        for row in request.value:
            yield InNumpy(row)

    @InTorch.handler
    def hear(self, message: InTorch, peer: Peer) -> None:
        self.heard.append(message.value)


def received(kind, value):
    return decode(kind, encode(InNumpy(value)).content).value


def assert_same(found: np.ndarray, sent: np.ndarray) -> None:
    native = sent.astype(sent.dtype.newbyteorder("="))
    assert (found.dtype, found.shape, found.tobytes()) == (native.dtype, native.shape, native.tobytes())


async def assert_reflected(peer: Peer, sent: dict[str, np.ndarray]) -> None:
    found = (await peer.ask(Reflect(sent))).value
    assert list(found) == list(sent)
    for name, tensor in found.items():
        assert_same(tensor.numpy(), sent[name])


@pytest.mark.slow
@given(ARRAYS)
def test_an_array_survives_both_libraries(array) -> None:
    tensor = received(InTorch, array)
    assert_same(tensor.numpy(), array)
    assert_same(received(InNumpy, tensor), array)


@pytest.mark.slow
@settings(max_examples=25)
@given(st.dictionaries(st.sampled_from(["", "tensors", "at", "größe", "str"]), ARRAYS))
async def test_dicts_survive_an_in_memory_link(sent) -> None:
    async with linked(far=(Mirror(),)) as (a, _):
        await assert_reflected(a.peer("b"), sent)


@pytest.mark.slow
@pytest.mark.sockets
@settings(max_examples=8)
@given(st.lists(ARRAYS, min_size=3))
async def test_dicts_survive_sockets(sent) -> None:
    async with Node(Mirror(), listen="127.0.0.1:0") as far, Node(peers=far.addresses) as near:
        [peer] = await near.linked()
        await assert_reflected(peer, {str(place): array for place, array in enumerate(sent)})


async def test_statements_and_streams_have_arrays() -> None:
    mirror, sent = Mirror(), torch.arange(6.0).reshape(3, 2)
    async with linked(far=(mirror,)) as (a, _):
        await a.peer("b").tell(InTorch(sent))
        await until(lambda: mirror.heard)
        async with a.peer("b").stream(Split(sent)) as rows:
            assert [row.value.tolist() async for row in rows] == sent.tolist()
    assert mirror.heard[0].equal(sent)
    assert mirror.heard[0].data_ptr() == sent.data_ptr()


def test_arrays_mix_with_other_fields_at_any_depth() -> None:
    def mixed(last: float) -> Mixed:
        layers = [Layer(None), Layer(np.array([np.nan, last]))]
        raw = received(Raw, {"a": np.ones(2), "b": np.ones(1)})
        return Mixed({"w": np.eye(2)}, layers, {"a": None, "b": torch.ones(2)}, raw, "long" * 10_000)

    check_fields(Mixed)
    found = decode(Mixed, encode(mixed(1)).content)
    assert found == mixed(1) and found != mixed(2)
    assert found.layers[1].bias[1] == 1 and found.gaps["b"].tolist() == [1, 1] and list(found.raw) == ["a", "b"]
    assert has_tensors(Weights)


def test_an_array_is_shared_and_numpy_refuses_to_write_to_it() -> None:
    sent = np.zeros((3, 2), np.float32)
    found = received(InNumpy, sent)
    assert np.shares_memory(found, sent) and np.shares_memory(received(InTorch, sent).numpy(), sent)
    with pytest.raises(ValueError, match="read-only"):
        found[0] = 1
    with pytest.raises(ValueError, match="WRITEABLE"):
        found.flags.writeable = True
    assert sent.flags.writeable


def test_unaligned_memory_is_copied() -> None:
    sent = np.frombuffer(bytearray(range(17)), np.int64, offset=1)
    found = received(InNumpy, sent)
    assert found.flags.aligned and not found.flags.writeable and found.tolist() == sent.tolist()
    assert received(InTorch, sent).data_ptr() % 8 == 0


@pytest.mark.parametrize(
    "tensor",
    [
        torch.nn.Parameter(torch.ones(2)),
        torch.ones(2, requires_grad=True) * 2,
        torch.tensor(1.5, dtype=torch.bfloat16),
        torch.arange(6, dtype=torch.bfloat16).reshape(2, 3).T,
        torch.empty(0, 3, dtype=torch.bfloat16),
        torch.arange(6)[::2],
        torch.arange(6)[1::9],
        torch.ones(1).expand(3),
        torch.tensor(1 + 2j).conj().imag,
    ],
)
def test_tensors_of_any_layout_arrive_without_gradients(tensor) -> None:
    found = received(InTorch, tensor)
    assert type(found) is torch.Tensor and not found.requires_grad
    assert found.dtype == tensor.dtype and found.equal(tensor)


@pytest.mark.slow
def test_numpy_takes_bfloat16_only_if_the_receiver_has_imported_it(monkeypatch) -> None:
    ml_dtypes = pytest.importorskip("ml_dtypes")
    sent = torch.tensor([1.5, -2], dtype=torch.bfloat16)
    found = received(InNumpy, sent)
    assert found.dtype == ml_dtypes.bfloat16 and received(InTorch, found).equal(sent)
    monkeypatch.delitem(sys.modules, "ml_dtypes")
    with pytest.raises(MismatchError, match=r"ml_dtypes.*\$\.value"):
        received(InNumpy, sent)
    assert "ml_dtypes" not in sys.modules


@pytest.mark.parametrize(
    ("array", "cause"),
    [
        (np.ones(2, complex), "complex128"),
        (np.array(["a"]), "str"),
        (np.array([None]), "object"),
        (np.zeros(1, "i4,i4"), "void"),
        (np.zeros(1, "M8[s]"), "datetime"),
        (np.ma.array([1]), "mask"),
        (np.ones((1,) * 17), "17 dimensions"),
        (torch.ones(2, dtype=torch.complex64), "complex64"),
        (torch.ones(2).to_sparse(), "dense"),
        (torch.ones(2, device="meta"), "dense"),
    ],
)
def test_an_array_that_cannot_travel_is_named_at_the_sender(array, cause) -> None:
    with pytest.raises(MessageError, match=rf"^InNumpy\.value: .*{cause}"):
        encode(InNumpy(array))
    with pytest.raises(MessageError, match=rf"^Weights\.value\.head: .*{cause}"):
        encode(Weights({"body": np.ones(1), "head": array}))
    assert InNumpy(array) == InNumpy(array) != InNumpy(np.ones(1))


@pytest.mark.parametrize("wanted", [npt.NDArray[np.complex64], dict[str, npt.NDArray[np.str_]], np.ndarray | int])
def test_an_annotation_that_cannot_travel_is_refused_at_once(wanted) -> None:
    with pytest.raises(MessageError, match=r"^Odd"):
        check_fields(make_dataclass("Odd", [("field", wanted)]))


def test_an_alias_is_resolved() -> None:
    type Alias[Scalar] = np.ndarray[Any, np.dtype[Scalar]]
    assert array_type(Alias[np.int8]).scalars == (np.int8,)


def test_the_declared_dtype_and_dimensions_are_checked() -> None:
    for dtype in ("f4", "i8", "u1"):
        assert received(Matrix, np.ones((1, 2), dtype)).dtype == dtype
    for wrong in (np.ones((1, 2)), np.ones((1, 2), bool), np.ones(2, "f4"), {"w": np.ones((1, 2), "f4")}, [1.0], None):
        with pytest.raises(MismatchError, match=r"\$\.value"):
            received(Matrix, wrong)


@pytest.mark.parametrize("kind", [InNumpy, InTorch, Weights])
@pytest.mark.parametrize(
    ("spec", "content"),
    [
        (["", "bool", [1]], b"\2"),
        (["", "f32", [2]], b"1234"),
        (["", "f32", [0, 2**47, 2**47]], b""),
        (["", "c8", []], b""),
    ],
)
def test_an_impossible_array_is_a_protocol_error(kind, spec, content) -> None:
    with pytest.raises(RemoteProtocolError):
        decode(kind, Incoming(kind.tag, {"value": {"tensors": [spec], "at": 0}}, (memoryview(content),)))


def test_messages_compare_by_content_and_print_briefly() -> None:
    ones = InTorch(torch.ones(4))
    assert ones == InTorch(torch.ones(4))
    assert ones not in (InTorch(torch.ones(2, 2)), InTorch(torch.ones(4).double()), InNumpy(np.ones(4, "f4")))
    with pytest.raises(TypeError, match="hashable"):
        hash(ones)
    assert repr(ones) == "InTorch(value=<torch.float32[4]>)"
    assert repr(Weights({str(n): np.ones(n) for n in range(1000)})).endswith("'2': <float64[2]>, 997 more})")


@pytest.mark.slow
@pytest.mark.sockets
async def test_a_large_state_dict_passes_once_it_is_agreed() -> None:
    layers = {f"transformer.encoder.layers.{n}.self_attention.output.weight": n for n in range(1000)}
    state = {name: torch.full((NEVER_FITS // 3500,), float(n)) for name, n in layers.items()}
    async with limited_node(Mirror(), listen="127.0.0.1:0") as far, limited_node(peers=far.addresses) as near:
        [peer] = await near.linked()
        with pytest.raises(MessageError, match=r"node\.agree"):
            await peer.ask(Reflect(state))
        far.agree(state)
        near.agree(state)
        assert await peer.ask(Reflect(state)) == Weights(state)
        with pytest.raises(MessageError, match="no schema"):
            far.agree({"w": 1})


@pytest.mark.slow
@pytest.mark.sockets
async def test_over_sockets_only_the_receiver_allocates_the_array(monkeypatch) -> None:
    monkeypatch.setattr("p2pfl.wire.memory.LARGE_BYTES", 1 << 30)  # tracemalloc does not see mapped pages
    mirror, sent = Mirror(), np.ones(24 << 20, np.uint8)
    async with Node(mirror, listen="127.0.0.1:0") as far, Node(peers=far.addresses) as near:
        [peer] = await near.linked()
        tracemalloc.start()
        try:
            await peer.tell(InTorch(sent))
            await until(lambda: mirror.heard)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert sent.nbytes <= peak < 1.8 * sent.nbytes
    assert not mirror.heard[0].untyped_storage().resizable()  # torch has not allocated it


@pytest.mark.slow
def test_the_wire_loads_neither_library() -> None:
    program = (
        "import sys; from p2pfl.wire.codec import *; from p2pfl.wire.message import Message\n"
        "class Plain(Message): value: dict[str, int]\n"
        "assert decode(Plain, encode(Plain({'a': 1})).content) == Plain({'a': 1})\n"
        "assert not {'numpy', 'torch'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_read_only_memory_is_shared_also_with_the_dlpack_of_numpy_1():
    class Old(np.ndarray):
        def __dlpack__(self, *, stream=None):
            raise BufferError("cannot export a read-only array")

    array = np.frombuffer(bytes(range(6)), np.uint8).reshape(2, 3).T.view(Old)
    tensor = tensor_over(array)
    assert (tensor.data_ptr(), tensor.tolist()) == (array.ctypes.data, array.tolist())
    owner = weakref.ref(array)
    del array
    assert owner() is not None
    del tensor
    assert owner() is None
