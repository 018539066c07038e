"""The messages of exact sums. A `topic` names the contributor that a request is for, since a node may have several."""

from __future__ import annotations

from p2pfl.privacy.protocols.exact import SignedKey
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = [
    "AddMasked", "AddPlain", "FetchSumKey", "MaskedSummand", "NoContributor", "PlainSummand", "ResultTaken", "SiteNote",
    "SumKey", "SumRequest", "TakeResult", "TellOwn",
]  # fmt: skip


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
    words: bytes


class AddMasked(Request[MaskedSummand | SumKey | NoContributor], reveals=Reveals.POOLED):
    """Answer this question under the masks of the list with this digest. `adverts`: the list, if it may be new."""

    run: str
    topic: str
    question: bytes
    number: int
    digest: bytes
    adverts: tuple[SignedKey, ...] = ()


class PlainSummand(Message, reveals=Reveals.PLAIN_SUMS):
    """The answer to AddPlain: the names and lengths of the site's vectors, and their words."""

    layout: bytes
    words: bytes


class AddPlain(Request[PlainSummand | NoContributor], reveals=Reveals.POOLED):
    """Answer this question without masks, for a sum over these sites."""

    run: str
    topic: str
    question: bytes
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
    result: bytes = b""


SumRequest = FetchSumKey | AddMasked | AddPlain | TellOwn
"""Any request of an adder to a site."""
