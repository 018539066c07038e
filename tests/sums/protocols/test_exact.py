"""The numbers of exact sums against Python's own integers and fractions, and their masks."""

from dataclasses import replace
from fractions import Fraction

import msgspec
import numpy as np
import pytest

from p2pfl.errors import AggregationAborted, CourseError
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sums.protocols.exact import PairMasks, SignedKey, Summand, SumWords, exact_sum


def sites(count=3, scope="run"):
    masks = [PairMasks(scope, SimulatedSigner(f"seat{number:07d}")) for number in range(count)]
    for each in masks:
        each.join([other.advert for other in masks])
    return masks


def added(layout, contents):
    words = SumWords(layout, contents[0])
    for content in contents[1:]:
        words.add(content)
    return words.total()


@pytest.mark.parametrize("seed", range(5))
def test_masked_totals_equal_those_of_fractions(seed):
    rng, masks = np.random.default_rng(seed), sites(3 + seed)
    counts = rng.integers(-(2**59), 2**59, (len(masks), 7))
    reals = rng.normal(size=(len(masks), 40)) * 2.0 ** rng.integers(0, 120, 40)
    words = [
        SumWords.of(Summand({"a": c}, {"a": r[:9], "b": r[9:]}), len(masks)) for c, r in zip(counts, reals, strict=True)
    ]
    total = added(words[0].layout, [each.masked(own, 1, b"q") for each, own in zip(masks, words, strict=True)])
    assert total.counts["a"].tolist() == [sum(map(int, column)) for column in counts.T]
    assert total.reals["a"] + total.reals["b"] == [sum(map(Fraction, column.tolist())) for column in reals.T]


@pytest.mark.parametrize("seed", range(5))
def test_the_sum_of_a_column_does_not_depend_on_how_rows_are_dealt(seed):
    rng = np.random.default_rng(seed)
    values = rng.normal(size=500) * 2.0 ** rng.integers(-90, 25 * seed, 500)
    expected = Fraction(sum(int(Fraction(value) * 2**64) for value in values.tolist()), 2**64)
    assert exact_sum(values, "x") == expected == exact_sum(values[:77], "x") + exact_sum(values[77:], "x")
    assert exact_sum(values[:0], "x") == 0


@pytest.mark.parametrize(
    "summand",
    [Summand(reals={"price": [value]}) for value in (2.0**126, -(2.0**126), np.nan, np.inf)]
    + [Summand({"price": [value]}) for value in (2**62, -(2**62), 2**70)],
)
def test_a_summand_that_could_overflow_names_its_column(summand):
    with pytest.raises(CourseError, match="'price'"):
        SumWords.of(summand, 3)


@pytest.mark.parametrize("value", [1e300, np.nan, -np.inf])
def test_a_column_that_cannot_be_added_is_named(value):
    with pytest.raises(CourseError, match="'price'"):
        exact_sum(np.array([1.0, value]), "price")


def test_masks_depend_on_the_list_the_number_and_the_question():
    words, first = SumWords.of(Summand({"a": [0, 0]}, {"a": [0.0]}), 3), sites()[0]
    seen = [first.masked(words, 1, b"q"), first.masked(words, 2, b"q"), first.masked(words, 1, b"r")]
    seen += [sites(4)[0].masked(words, 1, b"q"), sites(scope="other")[0].masked(words, 1, b"q"), words.content()]
    assert len(set(seen)) == len(seen)


def test_a_site_refuses_a_bad_list():
    masks = sites(4)
    a, b, c, _ = (each.advert for each in masks)
    foreign = sites(scope="other")[2].advert
    for listed in (
        [a, b],
        [b, a, c],
        [a, b, b],
        [b, c, masks[3].advert],
        [a, b, foreign],
        [a, b, replace(c, key=b"k" * 32)],
    ):
        with pytest.raises(AggregationAborted):
            masks[0].join(listed)


@pytest.mark.slow
@pytest.mark.parametrize("bits", range(32, 65, 4))
@pytest.mark.parametrize("length", [0, 1, 6, 7])
def test_narrow_counts_take_their_bits_and_add_up_under_masks(bits, length):
    random = np.random.default_rng(bits)
    parts = random.integers(-(1 << bits - 2) + 1, 1 << bits - 2, (2, length))
    first, second = (SumWords.of(Summand({"n": part}, {"x": [-0.5]}, bits), 2) for part in parts)
    assert len(first.content()) == -(-length * bits // 8) + 24
    mask = random.bytes(first.nbytes)
    first.add(mask)
    second.add(mask, subtract=True)
    words = SumWords(first.layout, first.content())
    words.add(second.content())
    assert (words.total().counts["n"].tolist(), words.total().reals["x"]) == (parts.sum(0).tolist(), [-1])
    with pytest.raises(CourseError, match="'n'"):
        SumWords.of(Summand({"n": [1 << bits - 1]}, {}, bits), 1)


@pytest.mark.parametrize(("terms", "cancel"), [("aaa", True), ("aab", False), ("aa ", False), ("ab ", False)])
def test_masks_cancel_only_under_equal_terms(terms, cancel):
    masks = [PairMasks("run", SimulatedSigner(f"seat{at:07d}"), each.strip()) for at, each in enumerate(terms)]
    for each in masks:
        each.join([other.advert for other in masks])
    words = SumWords.of(Summand({"n": [1]}), 3)
    assert (added(words.layout, [each.masked(words, 1, b"") for each in masks]).counts["n"][0] == 3) == cancel


def test_a_key_for_masks_that_are_not_bound_to_the_terms_is_refused():
    """The hub could give such a site a course under which it adds zeros."""
    signers = [SimulatedSigner(f"seat{at:07d}") for at in range(3)]
    masks = [PairMasks("run", signer, "course") for signer in signers]
    key = masks[2].advert.key
    statement = b"p2pfl exact sums v1\0" + msgspec.msgpack.encode(("run", key))  # as 0.10.0 signs it
    unbound = SignedKey(signers[2].peer_id, key, signers[2].sign(statement))
    with pytest.raises(AggregationAborted, match="has not signed") as caught:
        masks[0].join([masks[0].advert, masks[1].advert, unbound])
    assert caught.value.culprits == (unbound.peer,)
