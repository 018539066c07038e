"""The gate: stops a site before a wrong or revealing value leaves it, unless its user has accepted that harm."""

from pathlib import Path

from p2pfl.errors import PolicyError
from p2pfl.journal.disk import Folder
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.words import Word

__all__ = ["Gate", "refusal", "stored_words"]

_ACCEPTED = "accepted.txt"


class Gate:
    """Decides on each finding of one site in one run. Detectors only find, and never warn or raise themselves."""

    def __init__(self, policy: Policy, home: Path | None) -> None:
        """`home`: the folder of the run, if it has one."""
        self._policy = policy
        self._home = home
        self._stored = set() if home is None else set(stored_words(home))

    def accepts(self, word: Word) -> bool:
        """Whether `stop` would pass. Ask it where the accepted way is another one, and not merely to go on."""
        return word in self._policy.accepted

    def stop(self, word: Word, cause: str, cure: str) -> None:
        """Raise PolicyError, unless the site accepts `word`. Call it before the value leaves. See `record`."""
        if not self.accepts(word):
            raise refusal(word, cause, cure)
        self.record(word)

    def record(self, word: Word) -> None:
        """Store a word that the run has needed, for those who later rely on its model. Raises JournalError.

        The record accepts nothing, so a user can take a word back.
        """
        if word in self._stored or self._home is None:
            return
        lines = "".join(f"{each}\n" for each in sorted({*self._stored, word}))
        Folder(self._home).store(_ACCEPTED, lines.encode())
        self._stored.add(word)


def refusal(word: Word, cause: str, cure: str) -> PolicyError:
    """The error of a stop."""
    return PolicyError(f'{cause}; {cure}, or accept it with --accept {word} or accept="{word}"', (word,))


def stored_words(home: Path) -> tuple[str, ...]:
    """The words that the run in this folder has needed at this site. Raises JournalError."""
    content = Folder(home).read(_ACCEPTED)
    return () if content is None else tuple(bytes(content).decode(errors="replace").split())
