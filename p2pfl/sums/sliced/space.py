"""The one buffer of a large masked sum. It holds a member's update, then the sum, and is given up for the result."""

import threading
from collections import Counter
from collections.abc import Iterable
from weakref import WeakValueDictionary

from p2pfl.crypto.masks import CHUNK_ENTRIES
from p2pfl.errors import RequestOutdated
from p2pfl.sums.encoding import Words, WordSource
from p2pfl.wire.memory import discard

__all__ = ["Span", "VanishingSum", "WordSpace"]

Span = tuple[int, int]
"""The start and the stop of some words."""
_PAGE_WORDS = 8 * CHUNK_ENTRIES  # a huge page; masks come off in whole chunks


class WordSpace:
    """Memory for all words of a sum. Each span of it is given to one slice of the sum at most."""

    def __init__(self, words: Words) -> None:
        self.words = words
        self._taken: list[Span] = []
        self._lent: WeakValueDictionary[tuple[int, int, int], Words] = WeakValueDictionary()
        self._is_given_up = False

    def is_free(self, spans: Iterable[Span]) -> bool:
        """Whether no slice of a sum has taken any of these words."""
        return not any(_overlap(span, taken) for span in spans for taken in self._taken)

    def take(self, spans: Iterable[Span]) -> None:
        """Reserve free spans for slices of a sum."""
        self._taken.extend(spans)

    def lend(self, start: int, stop: int) -> Words:
        """Words for a message. They stay as long as it does. Raises RequestOutdated after `give_up`."""
        if self._is_given_up:
            raise RequestOutdated("this node no longer has that slice")
        piece = self.words[start:stop]
        self._lent[start, stop, id(piece)] = piece
        return piece

    def give_up(self) -> list[Span]:
        """Lend nothing any more. Returns the spans that are still being sent."""
        self._is_given_up = True
        return [(start, stop) for start, stop, _ in self._lent]


class VanishingSum:
    """A sum whose memory goes back to the system as it is read; see WordSource. Each word can be read once."""

    def __init__(self, total: WordSource, space: WordSpace) -> None:
        """`total`: reads the words of `space`, which is given up here."""
        self._total = total
        self._words = space.words
        self._sending = space.give_up()
        self._read: Counter[int] = Counter()  # words, by page
        self._counting = threading.Lock()  # two threads may read from one page

    def __len__(self) -> int:
        return len(self._total)

    def __getitem__(self, places: slice, /) -> Words:
        start, stop, _ = places.indices(len(self))
        words = self._total[places]
        for number in range(start // _PAGE_WORDS, -(-stop // _PAGE_WORDS)):
            first = number * _PAGE_WORDS
            end = min(first + _PAGE_WORDS, len(self))
            with self._counting:
                self._read[number] += min(stop, end) - max(start, first)
                read = self._read[number]
            if read > end - first:
                raise RuntimeError("a word of a vanishing sum was read twice")
            if read == end - first and not any(_overlap((first, end), each) for each in self._sending):
                discard(self._words.base, first * self._words.itemsize, end * self._words.itemsize)
        return words


def _overlap(one: Span, other: Span) -> bool:
    return one[0] < other[1] and other[0] < one[1]
