from dataclasses import replace

import numpy as np
import pytest

from p2pfl.crypto.masks import CHUNK_ENTRIES, SPARE_BYTES, Binding, MaskCipher, MaskStream
from p2pfl.sums.encoding import packed_ranges
from p2pfl.sums.protocols.secagg_masks import SeededMask, UnmaskedSum, masking
from p2pfl.sums.trees.updates import TensorSpan, UpdateEncoding, WeightedVector

BINDING = Binding(b"s" * 32, "model", "schema")


@pytest.mark.parametrize("dtype", ["<u2", "<u4", "<u8"])
@pytest.mark.parametrize("size", [1, CHUNK_ENTRIES, CHUNK_ENTRIES + 7])
def test_what_is_added_and_taken_away_is_gone(dtype: str, size: int) -> None:
    before = np.arange(size).astype(dtype)
    words = before.copy()
    list(masking(words, [SeededMask(b"a" * 32, added=True), SeededMask(b"b" * 32, added=False)], BINDING))
    assert (words != before).mean() > 0.99
    list(masking(words, [SeededMask(b"b" * 32, added=True)], BINDING))
    list(masking(words, [SeededMask(b"a" * 32, added=False)], BINDING))
    assert np.array_equal(words, before)


def test_each_chunk_has_a_stream_of_its_own() -> None:
    words = np.zeros(2 * CHUNK_ENTRIES, dtype="<u4")
    list(masking(words, [SeededMask(b"a" * 32, added=True)], BINDING))
    for number, chunk in enumerate(np.split(words, 2)):
        expected = bytearray(chunk.nbytes + SPARE_BYTES)
        MaskStream(b"a" * 32, BINDING).draw(number, chunk.nbytes, memoryview(expected))
        assert chunk.tobytes() == expected[: chunk.nbytes]


@pytest.mark.parametrize("dtype", ["<u2", "<u4", "<u8"])
@pytest.mark.parametrize("count", [0, 2])
def test_a_sum_is_unmasked_wherever_it_is_read_and_stays_as_it_is(dtype: str, count: int) -> None:
    rng = np.random.default_rng(0)
    plain = rng.integers(0, 1 << 16, 5 * CHUNK_ENTRIES + 9, dtype)
    masks = [SeededMask(b"a" * 32, added=True), SeededMask(b"b" * 32, added=False)][:count]
    masked = plain.copy()
    list(masking(masked, masks, BINDING))
    masked.flags.writeable = False
    total = UnmaskedSum(masked, [SeededMask(secret, not added) for secret, added in masks], BINDING)
    places = [slice(*sorted(ends)) for ends in rng.integers(0, len(plain), (10, 2)).tolist()]
    places += [slice(None), slice(-3, None), slice(0, CHUNK_ENTRIES), slice(CHUNK_ENTRIES - 1, CHUNK_ENTRIES + 1)]
    parts = [total[each] for each in places]
    assert all(np.array_equal(part, plain[each]) for part, each in zip(parts, places, strict=True))


def test_decoding_draws_nearly_every_chunk_once(monkeypatch: pytest.MonkeyPatch) -> None:
    spans = (TensorSpan(50_000, False), TensorSpan(9_000, True)) * 12
    encoding = UpdateEncoding(spans, members=3)
    addend = WeightedVector(np.ones(12 * 59_000, "f"), 1.0)
    ranges = packed_ranges(encoding.measurement(addend, b"").extents)
    words = np.empty(encoding.size(len(addend.vector)), "<u4")
    list(masking(words, [SeededMask(b"a" * 32, True)], BINDING, encoding.encoding_steps(words, addend, ranges, b"")))
    drawn = []
    draw = MaskStream.draw
    monkeypatch.setattr(MaskStream, "draw", lambda *given: drawn.append(draw(*given)))
    mean = encoding.mean(UnmaskedSum(words, [SeededMask(b"a" * 32, False)], BINDING), 1, ranges)
    assert np.allclose(mean.vector, 1) and len(drawn) <= len(words) // CHUNK_ENTRIES + 4


def test_one_pass_gives_what_encoding_and_masking_give_in_turn() -> None:
    spans = tuple(TensorSpan(*each) for each in [(40_000, False), (30_000, True), (150_000, False), (7, True)])
    encoding = UpdateEncoding(spans, members=3, clip=1.0)
    addend = WeightedVector(np.random.default_rng(0).normal(size=220_007).astype("f"), 1.0, loss=2.0)
    ranges = packed_ranges(encoding.measurement(addend, b"").extents)
    masks = [SeededMask(b"a" * 32, added=True), SeededMask(b"b" * 32, added=False)]
    expected, words = np.zeros((2, encoding.size(220_007)), "<u4")
    list(encoding.encoding_steps(expected, addend, ranges, b"seed"))
    list(masking(expected, masks, BINDING))
    taken = bytearray()
    steps = masking(words, masks, BINDING, encoding.encoding_steps(words, addend, ranges, b"seed"), taken.extend)
    while not taken:
        next(steps)
    assert not words[-1], "the first chunk is taken before the last is encoded"
    list(steps)
    assert taken == words.tobytes() == expected.tobytes()


@pytest.mark.parametrize("cipher", ["chacha20", "aegis256"])
def test_masked_entries_look_like_noise(cipher: MaskCipher) -> None:
    """A chi-squared test over 256 buckets, and no correlation with the hidden vector."""
    plain = np.arange(CHUNK_ENTRIES, dtype="<u4")
    words = plain.copy()
    list(masking(words, [SeededMask(b"a" * 32, added=True)], replace(BINDING, cipher=cipher)))
    for shift in (0, 8, 16, 24):
        counts = np.bincount((words >> shift) & 255, minlength=256)
        chi_squared = ((counts - plain.size / 256) ** 2 / (plain.size / 256)).sum()
        assert 170 < chi_squared < 350  # 255 degrees of freedom: 4 standard deviations to either side
    assert abs(np.corrcoef(plain, words)[0, 1]) < 4 / np.sqrt(plain.size)
