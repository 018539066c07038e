"""All that a check can do with a finding. It has no way to change a value, or to send one."""

from typing import Protocol

from p2pfl.privacy.words import Word

__all__ = ["Stops"]


class Stops(Protocol):
    """The part of a site's `Gate` that a check gets."""

    def accepts(self, word: Word) -> bool:
        """Whether the site's user has accepted this harm."""

    def stop(self, word: Word, cause: str, cure: str) -> None:
        """Raise PolicyError, unless the site accepts `word`."""
