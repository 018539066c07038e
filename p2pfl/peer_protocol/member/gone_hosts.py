"""The hosts that a run has lost for good. Each is named by its address, or by the first ten characters of its id."""

import logging
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from p2pfl.errors import ConfigError
from p2pfl.node.naming import short_address
from p2pfl.text import joined

__all__ = ["SHORT_ID", "GoneHosts"]

log = logging.getLogger("p2pfl.events")
SHORT_ID = re.compile(r"[a-z2-7]{10}")
_MOST_HEARD = 256  # hosts, and characters of each; a leader must not fill this host's disk


@dataclass(slots=True)
class GoneHosts:
    """All addresses are short ones, so that their spelling does not matter."""

    given: set[str]
    """By the present command."""
    declared: set[str] = field(default_factory=set)
    """By earlier commands on this host."""
    heard: set[str] = field(default_factory=set)
    """From the leader that has admitted this host."""
    returned: set[str] = field(default_factory=set)
    """The addresses at which a member has answered since."""

    @property
    def known(self) -> set[str]:
        """Those that the run has from before this command. Naming them again begins no new run."""
        return self.declared | self.heard

    @property
    def absent(self) -> set[str]:
        """Those that nobody waits for."""
        return self.given | (self.known - self.returned)

    @property
    def uncounted(self) -> set[str]:
        """Those that a masked sum does not count. The leader has no say, or it could lower the threshold."""
        return self.given | (self.declared - self.returned)

    def hear(self, hosts: Iterable[str]) -> None:
        """Note the ones that the leader knows."""
        self.heard.update(short_address(host[:_MOST_HEARD]) for host in sorted(hosts)[:_MOST_HEARD])

    def warn_of_returned(self) -> None:
        if back := sorted(self.given & self.returned):
            log.warning(
                "gone has %s, where a site has joined since; masked sums count that as a known host only after you "
                "take it out, so do that unless it is lost too",
                joined(back),
            )

    def check(self, addresses: Collection[str]) -> None:
        """Raise ConfigError if the command has a new address that is none of these, and so may be mistyped."""
        for host in sorted(self.given - self.known - set(map(short_address, addresses))):
            if not SHORT_ID.fullmatch(host):
                raise ConfigError(f"gone has {host}, which is not in peers; correct it, or list it there")
