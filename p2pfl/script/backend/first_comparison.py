"""Lets the site that gives a run's first weights compare them with the other sites' before they leave.

An equality test costs both sides far more than a hash, so one test covers many tensors. Sites with one seed need a
single one. Only the tensors of a test that has failed, and that nothing else explains, get a test each.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

import msgspec

from p2pfl.crypto.equality import EqualityTest
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.script.backend.first_weights import Findings, FirstTensors
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.secagg import KEY_BYTES
from p2pfl.system.offload import offload
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["FirstComparison", "ViaHub"]

_ANSWER_SECONDS = 60.0  # no script has to act, but a site may have to read a large model, and to draw it anew
_MOST_GUESSES = 48  # at one tensor; a comparison makes up to three, and honest sites repeat it only after a restart


class FirstQuestion(NamedTuple):
    """A site's question about the others' tensors, which go by their numbers."""

    grids: dict[int, int] = {}  # noqa: RUF012 - nobody changes it
    """See `TensorSketch`. They cover the matrices, and the tensors of the tests."""
    tests: Sequence[tuple[list[int], bytes]] = ()
    """The tensors and the point of each `EqualityTest`."""
    drawn: Sequence[int] = ()
    """See `FirstTensors.drawn`."""


class SiteAnswer(NamedTuple):
    """One site's answer to a FirstQuestion."""

    site: str
    marks: dict[int, bytes]
    proofs: list[tuple[bytes, bytes]]
    """Its point and its proof for each test."""
    drawn: list[int]


class FirstCompared(Message, reveals=Reveals.CALL):
    """The answer to CompareFirst, from each site that has such a model."""

    sites: bytes
    """A list of SiteAnswer as JSON, which may outgrow a head. None for a site that has got the run's model already."""


class CompareFirst(Request[FirstCompared], reveals=Reveals.CALL, task="compare the first weights"):
    """Compare your first weights with those of the site `asker`. An empty `layout` stands for any."""

    layout: str
    asker: str
    question: bytes
    """A FirstQuestion as JSON."""
    is_for_all: bool = False
    """Whether the receiver is to ask the others, since the sites of a star have no links to each other."""


class ViaHub(NamedTuple):
    """The hub that passes a question on, and the number of other sites for which it can answer."""

    hub: Peer
    sites: int


class _Outcome(NamedTuple):
    """The outcome of one question."""

    answers: list[SiteAnswer]
    unproven: set[int]
    has_begun: bool


class FirstComparison:
    """The role that asks and answers."""

    def __init__(self, node: Node, members: Callable[[], Collection[Peer]]) -> None:
        self.own: FirstTensors | None = None
        """This site's first weights, while it waits for the run's."""
        self.has_begun = False
        self._node = node
        self._members = members
        self._guesses: Counter[tuple[str, int]] = Counter()  # by the id of the sender, and the tensor

    # -- asking ------------------------------------------------------------------------------------------------------

    async def compare(self, numbers: Collection[int], relay: ViaHub | None = None) -> Findings:
        """Compare these tensors, and the marks of all matrices, through `relay` or else directly.

        Raises TimeoutError if the relay is silent.
        """
        own = self.own
        if own is None or not (own.matrices or numbers):
            return Findings()
        whole = await self._put(own, [numbers], (), relay)
        if whole.has_begun or not whole.answers:
            return Findings(frozenset(whole.unproven), is_answered=False, has_begun=whole.has_begun)
        outvoted, lone = _by_marks(own, whole.answers)
        if not whole.unproven:
            return Findings(outvoted=outvoted)

        # A matrix that another site's mark confirms is probably pretrained, and drawing all those would take long.
        suspects = whole.unproven.intersection(own.parameters) - (set(own.matrices) - lone)
        drawn = await offload(own.layout.numel, own.drawn, sorted(suspects))
        lone_layers = {own.layer_of(number) for number in lone & drawn}
        unequal = (lone & whole.unproven) | {number for number in drawn if own.layer_of(number) in lone_layers}
        others = whole.unproven - unequal - drawn
        groups = [others - own.running, others & own.running, *({number} for number in sorted(drawn - unequal))]
        parts = await self._put(own, groups, drawn, relay)
        drawn_everywhere = drawn.intersection(*(each.drawn for each in parts.answers)) if parts.answers else ()

        unequal |= parts.unproven - others
        if failed := sorted(parts.unproven & others):
            singles = await self._put(own, [{number} for number in failed], (), relay)
            unequal |= singles.unproven
        return Findings(frozenset(unequal), frozenset(drawn_everywhere), outvoted)

    async def count_ready(self, relay: ViaHub | None) -> int:
        """The number of other sites that have reached their loops."""
        with suppress(TimeoutError):
            return len(await self._answers("", FirstQuestion(), relay))
        return 0

    async def _put(
        self, own: FirstTensors, groups: Sequence[Collection[int]], drawn: Collection[int], relay: ViaHub | None
    ) -> _Outcome:
        """Put one question, with a test for each group of tensors."""
        tested = [sorted(group) for group in groups if group]
        numbers = sorted({*own.matrices, *chain(*tested)})
        grids = await offload(own.layout.numel, lambda: {number: own.sketch(number).grid for number in numbers})
        tests = [self._test(own, group, grids) for group in tested]
        question = FirstQuestion(grids, [*zip(tested, (test.point for test in tests), strict=True)], sorted(drawn))
        replies = await self._answers(own.layout.digest, question, relay)
        # Each answer checks one guess, so a site gets only one.
        by_site = {each.site: each for each in replies if each is not None and len(each.proofs) == len(tests)}
        answers = [each for site, each in by_site.items() if site != self._node.id]
        unproven: set[int] = set()
        for at, test in enumerate(tests):
            if not any(test.is_proven(each.site, *each.proofs[at]) for each in answers):
                unproven.update(tested[at])
        return _Outcome(answers, unproven, None in replies)

    async def _answers(self, layout: str, question: FirstQuestion, relay: ViaHub | None) -> list[SiteAnswer | None]:
        request = CompareFirst(layout, self._node.id, msgspec.json.encode(question), relay is not None)
        if relay is None:
            return await self._ask(self._members(), request, _ANSWER_SECONDS)
        # The hub has its own wait for the sites, which must end first. It could invent sites to try more guesses.
        replies = await self._ask([relay.hub], request, 2 * _ANSWER_SECONDS)
        return replies[: relay.sites] + [None] * replies[relay.sites :].count(None)

    async def _ask(self, peers: Collection[Peer], request: CompareFirst, seconds: float) -> list[SiteAnswer | None]:
        sites: list[SiteAnswer | None] = []
        try:
            async with asyncio.timeout(seconds), self._node.ask_all(peers, request) as replies:
                async for peer, reply in replies:
                    with suppress(msgspec.DecodeError):  # A wrong answer counts as none.
                        given = msgspec.json.decode(reply.sites, type=list[SiteAnswer | None])
                        # Only a relay speaks for others.
                        sites += (each for each in given if request.is_for_all or each is None or each.site == peer.id)
        except TimeoutError:
            if request.is_for_all:  # A silent relay says nothing about the sites, so they must not count as unequal.
                raise
        return sites

    def _test(self, own: FirstTensors, group: Sequence[int], grids: dict[int, int]) -> EqualityTest:
        secret = b"".join(number.to_bytes(4) + own.sketch(number).on(grids[number]) for number in group)
        return EqualityTest(self._node.id, secret, signer_of(self._node).draw(KEY_BYTES))

    # -- answering ---------------------------------------------------------------------------------------------------

    @CompareFirst.handler
    async def answer(self, request: CompareFirst, peer: Peer) -> FirstCompared:
        if peer not in self._members():
            return FirstCompared(b"[]")
        sites: list[SiteAnswer | None] = [None] if self.has_begun else []
        if self.own is not None and request.layout in ("", self.own.layout.digest):
            with suppress(msgspec.DecodeError):  # A wrong question gets no answer.
                question = msgspec.json.decode(request.question, type=FirstQuestion)
                if self._admits(self.own, question, peer):
                    sites.append(await self._own_answer(self.own, question, request.asker))
        if request.is_for_all:
            others = [each for each in self._members() if each is not peer]
            sites += await self._ask(others, CompareFirst(request.layout, peer.id, request.question), _ANSWER_SECONDS)
        return FirstCompared(msgspec.json.encode(sites))

    def _admits(self, own: FirstTensors, question: FirstQuestion, peer: Peer) -> bool:
        """Count the guesses of a question. False if they are too many, or if the model lacks one of its tensors."""
        groups = [group for group, _ in question.tests]
        tested = [*chain(*groups)]
        if not (all(groups) and set(tested) <= question.grids.keys() <= set(range(len(own.layout.leaves)))):
            return False
        self._guesses.update((peer.id, number) for number in tested)
        return all(self._guesses[peer.id, number] <= _MOST_GUESSES for number in tested)

    async def _own_answer(self, own: FirstTensors, question: FirstQuestion, asker: str) -> SiteAnswer:
        await offload(own.layout.numel, lambda: [*map(own.sketch, question.grids)])
        drawn = await offload(own.layout.numel, own.drawn, sorted(set(question.drawn).intersection(own.parameters)))
        marks = {at: own.mark(at, question.grids[at]) for at in own.matrices if at in question.grids}
        proofs = []
        for group, point in question.tests:
            test = self._test(own, group, question.grids)
            proofs.append((test.point, test.proof_for(asker, point) or b""))
        return SiteAnswer(self._node.id, marks, proofs, sorted(drawn))


def _by_marks(own: FirstTensors, answers: Sequence[SiteAnswer]) -> tuple[frozenset[int], set[int]]:
    """The matrices that are `Findings.outvoted`, and those that no other site has."""
    outvoted = set()
    lone = set()
    for number in own.matrices:
        counts = Counter(each.marks[number] for each in answers if number in each.marks)
        own_side = 1 + counts.pop(own.mark(number, own.sketch(number).grid), 0)
        if max(counts.values(), default=0) >= max(2, own_side):
            outvoted.add(number)
        if own_side == 1:
            lone.add(number)
    return frozenset(outvoted), lone
