"""One call of a member, and its value as the vector of a masked sum.

A `GroupCall` lasts until its program has the outcome. It may enter several sessions, since a sum that fails is tried
again. Each session gets a `CallVector` of its own, so whatever must stay the same over the attempts lies in the call.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial

import numpy as np

from p2pfl.errors import AggregationAborted, ConfigError, InvalidTree, P2pflError, PolicyError
from p2pfl.node.node import Node
from p2pfl.peer_protocol.calls.frozen import FrozenHashes
from p2pfl.peer_protocol.calls.identity import CallId
from p2pfl.peer_protocol.calls.results import LoopEnd, LoopTerms, StepResult
from p2pfl.peer_protocol.calls.step_messages import Shortage
from p2pfl.peer_protocol.calls.tree_sum import TreeSum
from p2pfl.sums.encoding import Doubles, unpacked_ranges
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.masked.pledges import Promise
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.misfits import fit_ranges
from p2pfl.sums.narrow import too_few_bits
from p2pfl.sums.outliers import NO_NORMS, Excess, Norms, WeightedChange, excess_of
from p2pfl.sums.protocols.enlisting import ListedClient
from p2pfl.sums.protocols.ranges import Measurement, own_and_others
from p2pfl.sums.protocols.secagg_masks import EncodingPass
from p2pfl.sums.secagg import KEY_BYTES, SessionStage, digest_of
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout
from p2pfl.sums.trees.numbers import converted, widened
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.system.offload import on_thread_if

__all__ = ["CallVector", "GroupCall", "OutlierTest"]

_WITHDRAWN = "this site has withdrawn its value"  # the leader is not told why


@dataclass(slots=True)
class OutlierTest:
    """The norms by which a member judges its own change in a masked mean; see sums/outliers.py."""

    norms: Norms = NO_NORMS
    peak: Norms = NO_NORMS
    others: Norms = NO_NORMS
    """The typical norms of the other members in the last attempt."""
    passed: set[bytes] = field(default_factory=set)
    """The digests of the sets of members among which it has stayed."""


@dataclass(slots=True, eq=False)
class GroupCall:
    """A call that waits for its result."""

    id: CallId
    layout: TreeLayout = field(default_factory=lambda: TreeLayout(()))
    _addend: TreeAddend | None = None
    ticket: str = ""
    """Names the call among all others, from the time when it is made; see `GroupCaller.calling`."""
    basis: str = ""
    """Names the value for sums/masked/pledges.py; by default the ticket."""
    promise_name: str = ""
    """Empty unless it is a pooled call."""
    promise: Promise | None = None
    """The only members among whom it may be added, once a sum of it is lost; see repeats.py."""
    is_watching: bool = False
    """Whether it has no value to add."""
    may_skip: bool = False
    """Whether its program can go on without a result, if the others need a value that it lacks; see quiet.py."""
    is_used: bool = False
    """Whether its member has helped to reveal a sum with such a value before, so that it must not add it."""
    is_of_changed_model: bool = False
    """See `TreeCall.scores_changed_model`."""
    has_ended: bool = False
    """For `join`: whether the program has left this loop in order before its restart."""
    has_abandoned: bool = False
    """For `join`: whether it had to end the loop instead, because too few members were left."""
    is_after_end: bool = False
    """For `join`: whether the loop has its last mean, so that the answer can only be that round, or none."""
    shortage: Shortage | None = None
    """The reason why too few members can make it, once that is known."""
    terms: LoopTerms | None = None
    """For `rounds`: the terms of the loop that it opens."""
    frozen: FrozenHashes | None = None
    """For `rounds`: the hashes behind those terms. They stay at this member."""
    finish: LoopEnd | None = None
    """For `finish`: the end of the loop that it asks for."""
    made_at: int = 0
    """The version of the newest result when the call began."""
    opened_at: int = 0
    """The version of the state at that time."""
    given_at: int | None = None
    """The version of the state when the value last went into a step."""
    sessions: list[str] = field(default_factory=list)
    """The sessions that its value has entered."""
    blurs: dict[bytes, bytes] = field(default_factory=dict, repr=False)
    """The secrets that blur its extents, by the digest of the members."""
    outcome: StepResult | P2pflError | None = None
    """The program waits until this is set; see `GroupCaller._end`."""
    next_round: int | None = None
    """The answer to `join`; see RunRound."""
    unequal: Collection[int] = ()
    """For a mean of buffers, the numbers of the leaves that differ among the members, as the ranges say."""
    check: Callable[[Collection[int]], Awaitable[None]] | None = None
    """Guards first weights: gets the numbers of the leaves that may differ, before they leave. Raises PolicyError."""
    is_closed: bool = False
    """Whether its program has gone on, and may change a tree that it has only lent."""
    outlier_test: OutlierTest = field(default_factory=OutlierTest)
    is_withdrawn: bool = False
    """Whether its member has taken the value back, and only waits for the others' mean."""
    unequal_share: str = ""
    """The reason why it is withdrawn, if the others weigh too little to hide its value."""
    excess: Excess | None = None
    """The excess that has made its value an outlier, if any."""

    @property
    def widened(self) -> CallId:
        """Its identity with all single numbers as doubles."""
        return replace(self.id, layout=widened(self.layout).digest)

    def convert(self, layout: TreeLayout) -> None:
        """Give its single numbers other types."""
        content, _ = converted(self.addend.content, self.layout, layout)
        self._addend = self.addend._replace(content=content)
        self.id = replace(self.id, layout=layout.digest)
        self.layout = layout

    def is_in(self, result: StepResult, seat: int | None) -> bool:
        """Whether a result has this call's value, and not one that its member has given before.

        A step builds on one version of the state, and its result has the next.
        """
        return self.given_at == result.version - 1 and seat in result.seats

    @property
    def is_spent(self) -> bool:
        """Whether the call has no value any more, or never had one."""
        return self._addend is None

    @property
    def addend(self) -> TreeAddend:
        """The numbers of the tree, with its weight. Raises AggregationAborted after `free`."""
        if self._addend is None:
            raise AggregationAborted("this site's value is in a sum already")
        return self._addend

    def offer(self, content: TreeBytes) -> None:
        """Give other first weights, as a `check` does. Raises AggregationAborted after `free`."""
        self._addend = self.addend._replace(content=content)

    def check_unchanged(self) -> None:
        """Raise AggregationAborted if the value may have changed while it was read.

        A tuple is no copy, but the memory of the script's own tensors; see `FlatTree.borrowed`. After a cancelled call
        the script may train on, and a handler that is still reading would send a mixture of two models.
        """
        if self.is_closed and isinstance(self.addend.content, tuple):
            raise AggregationAborted(_WITHDRAWN)

    def withdraw(self) -> None:
        """Free the value, and only wait for the others' mean."""
        self.is_withdrawn = True
        self.is_watching = True
        self.free()

    def spend(self) -> None:
        """Free the value, whose sum is being revealed. A pooled call keeps it, in case that sum is lost."""
        if not self.id.is_pooling:
            self.free()

    def free(self) -> None:
        """Let go of the value."""
        self._addend = None

    def renew(self, ticket: str) -> None:
        """Offer the value again after its sum was lost. Its promise now keeps it out of other sums; see repeats.py."""
        self.ticket = ticket
        self.basis = ticket
        self.sessions = []


@dataclass(slots=True, eq=False)
class CallVector:
    """The value of a call in one session; see SecretVector.

    The session asks for its `measurement`, then with `outliers="skip"` for its `excess`, and last for its `encoding`.
    """

    node: Node
    call: GroupCall
    sum: TreeSum
    client: ListedClient
    minimums: SiteMinimums
    lasting_secret: bytes
    """The same for all calls of this member."""
    cover: float | None = None
    """The others' weight without the heaviest, as the leader has sent it with the ranges; see sums/cover.py."""
    _measured: Measurement | None = None
    _scope: bytes = b""  # of that measurement, like the next one
    _other_members: int = 0
    _rounding: bytes = b""  # drawn once: the masks cancel between two roundings, and their difference shows the value

    async def measurement(self, members: Collection[str]) -> Measurement:
        """This member's blurred part in the ranges of a sum among these members."""
        self._check_bits(len(members))
        hosts = self.client.hosts
        scope = digest_of(members if hosts is None else hosts.blur_scope(members))
        # A further attempt among the same members has the same blur, or the leader could average it out. Among other
        # members it has a new one, or the difference of two totals would be the part of the member that is lost.
        secret = self.call.blurs.setdefault(scope, self._secret())
        lasting = self.lasting_secret + scope
        norms = self.call.outlier_test.norms
        measuring = partial(self.sum.encoding.measurement, self.call.addend, self.sum.base, secret, lasting, norms)
        with self._ending_call():
            self._measured = await on_thread_if(self.sum.is_long, measuring)
        self._scope = scope
        self._other_members = len(members) - 1
        # The call may have been cancelled while the thread was reading.
        self.call.check_unchanged()
        return self._measured

    def excess(self, totals: bytes) -> Excess | None:
        """Judge whether this member is an outlier, by the `exact_totals` that the leader has sent.

        The leader may have forged them. So the member judges only its blurred part, only before it masks, and only once
        for each blur. Otherwise the leader could search for its weight and its norms.
        """
        test = self.call.outlier_test
        if self._measured is None or self.client.stage != SessionStage.SHARED:
            return None
        own, others = map(WeightedChange.of, own_and_others(self._measured, totals))
        test.others = others.norms
        if self._scope in test.passed:
            return None
        test.passed.add(self._scope)
        return excess_of(own, others, self._other_members, test.peak)

    async def encoding(self, ranges: bytes) -> EncodingPass:
        """The pass that writes this member's words for these ranges. Raises AggregationAborted to stay out."""
        encoding = self.sum.encoding
        addend = self.call.addend
        own = self._measured
        if own is None:
            raise AggregationAborted("the ranges of the sum were found without this site")

        # The ranges are the first news of the others' values and weights. This is the last moment at which a member can
        # stay out because of them, since its masked vector leaves next.
        unpacked = encoding.ranges(ranges)
        with self._ending_call():
            await on_thread_if(self.sum.is_long, encoding.check, addend, unpacked)
        with self._ending_call():
            self._admit_share(own, self.cover, unpacked)
        if self.call.id.is_opening:
            self.call.unequal = encoding.unequal_leaves(unpacked)
        if self.call.check is not None:
            with self._ending_call():
                await self.call.check(self.call.unequal)

        if not self._rounding:
            self._rounding = self._secret()
        # Ranges that are too small for the value are answered with noise. A refusal would tell a leader that forges
        # them one bit of this member's extents in each attempt.
        fitting, noise = fit_ranges(self.node, ranges, own.extents, self._rounding)
        size = encoding.size(ranges=ranges)
        usable = unpacked_ranges(fitting) if noise else unpacked
        again = partial(self._pass, size, usable, self._rounding)
        first = again()
        return EncodingPass(first.words, self._checked(first.steps), again, noise)

    def share_refusal(self, ranges: bytes, cover: float | None) -> str:
        """The reason why `encoding` would refuse this member's share of the weight; empty if there is none."""
        if self._measured is None or self.client.stage != SessionStage.SHARED:
            return ""
        try:
            self._admit_share(self._measured, cover, self.sum.encoding.ranges(ranges))
        except PolicyError as error:
            return str(error)
        return ""

    def _admit_share(self, own: Measurement, cover: float | None, ranges: Doubles) -> None:
        """Raise PolicyError if the others weigh too little beside this member."""
        self.minimums.admit_share(self.call.addend.weight, cover)
        total = float(ranges[0])
        if total >= own.extents[0]:  # a smaller one is forged, and `encoding` answers it with noise
            self.minimums.check_share(_least_share(own, total))

    def _pass(self, size: int, ranges: Doubles, secret: bytes) -> EncodingPass:
        encoding = self.sum.encoding
        addend = self.call.addend
        words = self.sum.session.terms.ring.empty(size)
        return EncodingPass(words, encoding.encoding_steps(words, addend, self.sum.base, ranges, secret))

    def _checked(self, steps: Iterable[int | None]) -> Iterator[int | None]:
        """The same steps, which fail at their end if the script has taken its tensors back between two of them."""
        yield from steps
        self.call.check_unchanged()

    def _secret(self) -> bytes:
        return signer_of(self.node).draw(KEY_BYTES)

    @contextmanager
    def _ending_call(self) -> Iterator[None]:
        """Give an error to the caller, and not to the leader, to whom its text could show the value or the weight.

        The program wakes when the AggregationAborted passes through `CallAdder._watched`, which notifies.
        """
        try:
            yield
        except (InvalidTree, PolicyError) as error:
            self.call.outcome = error
            raise AggregationAborted(_WITHDRAWN) from None

    def _check_bits(self, members: int) -> None:
        """End the call if the total of so many members does not fit into its `bits`; see `_ending_call`."""
        if not self.sum.encoding.has_narrow_leaves:
            return
        refusal = too_few_bits("bits", self.call.id.bits, members)
        if refusal:
            self.call.outcome = ConfigError(refusal)
            raise AggregationAborted(_WITHDRAWN)


def _least_share(own: Measurement, blurred_total: float) -> float:
    """The smallest share of the weight that a member may have. Blur and rounding only raise the others' weights."""
    weight = float(own.extents[0])
    own_blurred = weight * float(np.ravel(own.factors)[0])
    return weight / (weight + max(blurred_total - own_blurred, 0))
