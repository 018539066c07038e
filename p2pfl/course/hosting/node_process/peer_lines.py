"""The lines of a course among peers: one for each round, and one whenever something about the peers changes."""

import asyncio
from collections.abc import Callable

from p2pfl.course.progress.words import measured
from p2pfl.course.status.facts import CourseFacts
from p2pfl.node.events import RoundEnded
from p2pfl.node.naming import seat_called
from p2pfl.node.node import Node
from p2pfl.peer_protocol.status.census import PeerCensus
from p2pfl.rounds.election.peer_events import MeasuredLocally

__all__ = ["PeerLines"]

_HOLD_SECONDS = 1.0  # for which the line of a round waits for its local metrics


class PeerLines:
    """Words the rounds and the peers for the narrator."""

    def __init__(
        self,
        node: Node,
        facts: Callable[[], CourseFacts],
        line: Callable[[str], None],
        round_line: Callable[[int, str, str], None],
    ) -> None:
        """`line` prints a line. `round_line` gets a round, its line, and the metrics for the progress bar."""
        self._node = node
        self._facts = facts
        self._line = line
        self._round_line = round_line
        self._told: dict[str, str] = {}  # the latest words, by their subject
        self._held: tuple[RoundEnded, str] | None = None  # a round, and the start of its line
        self._after: list[str] = []  # lines that follow the held one
        self._timer: asyncio.TimerHandle | None = None
        self._untold: MeasuredLocally | None = None
        self._latest = ""  # the local metrics, for the progress bar

    def news(self) -> str:
        """All that has changed about the peers since the last call."""
        census = self._census()
        if census is None:
            return ""
        is_electing = census.leader is None  # that takes a moment, and else the node says that it waits
        leader = self._told.get("leader", "") if is_electing else census.leader_words(self._name)
        words = {
            "leader": leader,
            "alive": census.alive_words(),
            "lagging": census.lagging_words(self._name),
            "margin": census.margin_words(),
        }
        changed = [text or "all keep up again" for key, text in words.items() if text != self._told.get(key, "")]
        self._told = words
        return "; ".join(changed)

    @property
    def has_told(self) -> bool:
        """Whether there have been any news."""
        return bool(self._told)

    def line(self, text: str) -> None:
        """Print a line, after that of a round which has ended before it."""
        if self._held is None:
            self._line(text)
        else:
            self._after.append(text)

    def ended(self, event: RoundEnded) -> None:
        """Show a round, as soon as it is measured here."""
        self.flush()
        census = self._census()
        assert census is not None, "the course is among peers"
        total = max(event.participants, len(census.trainers))
        self._held = event, f"round {event.round} ended with {event.participants} of {total} peers"
        is_measured = self._untold is not None and self._untold.round == event.round
        if is_measured or not self._facts().measures_here:
            self.flush()
        else:
            self._timer = asyncio.get_running_loop().call_later(_HOLD_SECONDS, self.flush)

    def measured(self, event: MeasuredLocally) -> None:
        """Take local metrics. Those that come late go into the line of the next round, if there is one."""
        self._untold = event
        self._latest = f"{measured(event.metrics, 2)} here"
        if self._held is not None and self._held[0].round == event.round:
            self.flush()

    def flush(self) -> None:
        """Print the lines that are held."""
        if self._timer is not None:
            self._timer.cancel()
        if self._held is None:
            return
        event, start = self._held
        self._held = None
        own = {} if self._untold is None else self._untold.metrics
        common = {name: value for name, value in event.metrics.items() if name not in own}
        parts = (start, self._take_untold(event.round), measured(common))
        self._round_line(event.round, "; ".join(filter(None, parts)), self._latest or measured(event.metrics, 2))
        while self._after:
            self._line(self._after.pop(0))

    def close(self) -> None:
        """Print all that is left, because no round follows."""
        self.flush()
        if words := self._take_untold(None):
            self._line(words)

    def _take_untold(self, round: int | None) -> str:
        untold, self._untold = self._untold, None
        if untold is None:
            return ""
        when = "" if untold.round == round else f" after round {untold.round}"
        return f"{measured(untold.metrics)} here{when}"

    def _census(self) -> PeerCensus | None:
        peers = self._facts().peers
        return None if peers is None else peers.census(self._node)

    def _name(self, seat: int) -> str:
        return "this peer" if seat == self._facts().seat else seat_called(seat, self._node.members)
