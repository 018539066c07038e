"""The words by which a site accepts a harm that would otherwise stop it. docs/reference/stops.md explains each."""

from collections.abc import Iterable
from typing import Literal, get_args

from p2pfl.errors import require, unknown

__all__ = ["SWITCHES", "Word", "checked_words"]

Word = Literal[
    "changed_run",
    "data_buffers",
    "dropped_change",
    "large_update",
    "local_average",
    "mixed_masks",
    "negative_variance",
    "no_epsilon",
    "other_code",
    "other_first_weights",
    "own_weights",
    "seeded_noise",
    "single_rows",
    "site_statistics",
    "unequal_ranks",
    "unequal_sums",
    "unmasked",
    "unsaved_state",
    "untrained_model",
]
SWITCHES: tuple[Word, ...] = ("single_rows", "site_statistics", "unequal_sums", "unmasked")
"""The words that are rules of `Policy` too, so that `unequal_sums = true` means the same as accepting that word."""


def checked_words(given: str | Iterable[str]) -> tuple[str, ...]:
    """The words of `accept`, sorted. They may be spelt like options, and parted by commas. Raises ConfigError."""
    texts = list(given) if isinstance(given, list | tuple | set | frozenset) else [given]
    words = set()
    for text in texts:
        require(isinstance(text, str), f'accept has {text!r:.100}; name each word, as in accept=["unequal_sums"]')
        words |= set(str(text).lower().replace("-", "_").replace(",", " ").split())
    for word in sorted(words - set(get_args(Word))):
        raise unknown("in accept, the word", word, get_args(Word))
    return tuple(sorted(words))
