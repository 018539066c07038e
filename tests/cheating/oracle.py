"""Finds the sums that a leader can compute from all answers that it has got, if the ciphers are ideal.

Seeds and keys are really recovered from their shares. Each other mask is an unknown, and a sum can be read if all
unknowns cancel in it. To tell equal masks from different ones, the oracle watches the members apply them.
"""

from collections import Counter, defaultdict
from fractions import Fraction
from typing import NamedTuple

from p2pfl.crypto.masks import commitment, mask_key, public_of
from p2pfl.crypto.shares import combine
from p2pfl.sums.masked import member


class Value(NamedTuple):
    """Names the value of one call of an honest member."""

    member: str
    model: bytes  # from which it was trained
    call: int = 0


class Oracle:
    def __init__(self, monkeypatch):
        self.vectors = {}  # by hash: the value, and the sign of each mask
        self._applied = {}  # by hash
        self._openers = {}  # by mask: the commitment or the two public keys, any one of whose secrets gives it
        self._shares = defaultdict(dict)  # by commitment or public key, and by place
        self._own_keys = set()
        self._has_equal_masks = False
        masked_hash = member._masked_hash

        async def watched(encoding, masks, binding):
            digest = await masked_hash(encoding, masks, binding)
            self._applied[digest] = {(mask.secret, binding): 1 if mask.added else -1 for mask in masks}
            self._has_equal_masks |= len(self._applied[digest]) < len(masks)
            return digest

        monkeypatch.setattr(member, "_masked_hash", watched)

    def note_own_key(self, key):
        self._own_keys.add(key)

    def note_share(self, public, place, share):
        self._shares[public][place] = int.from_bytes(share, "little")

    def note_vector(self, value, digest, key_pairs):
        """With slices, an answer has only the hash. But the leader could make itself the adder of all slices."""
        self.vectors[digest] = value, self._applied[digest]
        (seed, binding), *pairwise = self._applied[digest]
        self._openers[seed, binding] = [commitment(int.from_bytes(seed, "little"))]
        self._openers.update(zip(pairwise, key_pairs, strict=True))

    def note_unmasked(self, value):
        self.vectors[value] = value, {}

    def _recovered(self):
        seeds = {public: combine(shares) for public, shares in self._shares.items()}
        return {public for public, seed in seeds.items() if public in (commitment(seed), public_of(mask_key(seed)))}

    def sums(self):
        """The values in each sum that the leader can read, by Gaussian elimination of the unknown masks."""
        known = self._own_keys | self._recovered()
        pivots = {}
        sums = []
        for name, (_, masks) in self.vectors.items():
            row = {name: 1} | {mask: sign for mask, sign in masks.items() if known.isdisjoint(self._openers[mask])}
            for mask, pivot in pivots.items():
                if mask in row:
                    row = _without(row, mask, pivot)
            if unknowns := [column for column in row if column in self._openers]:
                pivots[unknowns[0]] = row
            else:
                sums.append([self.vectors[column][0] for column in row])
        return sums

    def breaches(self):
        """The parts of the promise that are broken."""
        sums = self.sums()
        uses = Counter(value for values in set(map(frozenset, sums)) for value in values)  # a sum may be made again
        found = {
            "two masks of a member may cancel": self._has_equal_masks,
            "one member is read": any(len({value.member for value in values}) < 2 for values in sums),
            "a value is read twice": any(count > 1 for count in uses.values()),
            "a sum mixes models": any(len({value.model for value in values}) > 1 for values in sums),
        }
        return [breach for breach, is_found in found.items() if is_found]


def _without(row, column, pivot):
    factor = Fraction(row[column], pivot[column])
    difference = {each: row.get(each, 0) - factor * pivot.get(each, 0) for each in row | pivot}
    return {each: entry for each, entry in difference.items() if entry}
