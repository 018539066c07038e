"""The messages of exact sums. A `topic` names the contributor that a request is for, since a node may have several."""

import msgspec

from p2pfl.errors import RemoteProtocolError
from p2pfl.sums.protocols.exact import SignedKey
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = [
    "AddMasked", "AddPlain", "FetchSumKey", "HistoryLacking", "MaskedSummand", "NoContributor", "PlainSummand",
    "PosedQuestion", "ResultTaken", "SiteNote", "SumKey", "SumRequest", "TakeResult", "TellOwn", "bulk", "bytes_of",
]  # fmt: skip

_BULK = "bytes"


def bulk(content: bytes) -> Tensors:
    """Wrap bytes that may be too many for the head of a message."""
    return Tensors((TensorSpec(_BULK, "u8", (len(content),)),), (memoryview(content),))


def bytes_of(wrapped: Tensors) -> bytes:
    """The inverse of `bulk`. Raises RemoteProtocolError."""
    if list(wrapped) != [_BULK]:
        raise RemoteProtocolError("a message for a sum has other tensors than its bytes")
    return bytes(wrapped[_BULK])


class PosedQuestion(msgspec.Struct, frozen=True, array_like=True):
    """A question, with the end of its history. The site is believed to have the `known` entries before that."""

    content: bytes
    known: int = 0
    entries: tuple[bytes, ...] = ()

    def wrapped(self) -> Tensors:
        """The field `question` of a request."""
        return bulk(msgspec.msgpack.encode(self))

    @classmethod
    def of(cls, wrapped: Tensors) -> PosedQuestion:
        """The inverse of `wrapped`. Raises RemoteProtocolError."""
        try:
            posed = msgspec.msgpack.decode(bytes_of(wrapped), type=cls)
        except msgspec.DecodeError as error:
            raise RemoteProtocolError(f"the question for a sum is malformed: {error}") from error
        if posed.known < 0:
            raise RemoteProtocolError("the question for a sum has a history of negative length")
        return posed


class HistoryLacking(Message, reveals=Reveals.NOTHING):
    """This site has only so many entries of the history. Ask again, with the others."""

    known: int


class NoContributor(Message, reveals=Reveals.NOTHING):
    """This node does not answer questions of this run and topic yet. Ask again later."""


class SumKey(Message, reveals=Reveals.NOTHING):
    """The signed public key of a site. As an answer to AddMasked: send me a list that has this key."""

    key: bytes
    signature: str


class FetchSumKey(Request[SumKey | NoContributor], reveals=Reveals.NOTHING):
    """Send me your key for masked sums."""

    run: str
    topic: str


class MaskedSummand(Message, reveals=Reveals.MASKED_SUMS):
    """The answer to AddMasked: the names and lengths of the site's vectors, and their masked words."""

    layout: bytes
    words: Tensors


class AddMasked(Request[MaskedSummand | SumKey | HistoryLacking | NoContributor], reveals=Reveals.POOLED):
    """Answer this question under the masks of the list with this digest. `adverts`: the list, if it may be new."""

    run: str
    topic: str
    question: Tensors
    """A PosedQuestion."""
    number: int
    digest: bytes
    adverts: tuple[SignedKey, ...] = ()


class PlainSummand(Message, reveals=Reveals.PLAIN_SUMS):
    """The answer to AddPlain: the names and lengths of the site's vectors, and their words."""

    layout: bytes
    words: Tensors


class AddPlain(Request[PlainSummand | HistoryLacking | NoContributor], reveals=Reveals.POOLED):
    """Answer this question without masks, for a sum over these sites."""

    run: str
    topic: str
    question: Tensors
    """A PosedQuestion."""
    sites: tuple[str, ...]


class SiteNote(Message, reveals=Reveals.SITE_NOTE):
    """The answer to TellOwn."""

    content: bytes


class TellOwn(Request[SiteNote | NoContributor], reveals=Reveals.POOLED):
    """Tell me something that cannot be added up, such as the names of your frequent categories."""

    run: str
    topic: str
    question: bytes


class ResultTaken(Message, reveals=Reveals.NOTHING):
    """The answer to TakeResult: this node has stored the result, and needs no more answers."""


class TakeResult(Request[ResultTaken], reveals=Reveals.POOLED):
    """The method has ended after so many rounds. A server sends its result along; peers compute their own."""

    run: str
    rounds: int
    result: Tensors
    failure: str = ""
    """Why the totals allow no result, if they do not."""


SumRequest = FetchSumKey | AddMasked | AddPlain | TellOwn
"""Any request of an adder to a site."""
