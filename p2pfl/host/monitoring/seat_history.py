"""The rounds in which a member has taken part, and those that it has missed."""

from dataclasses import dataclass, field

__all__ = ["SeatHistory"]

_MAX_RANGES = 50


@dataclass(slots=True)
class SeatHistory:
    """The past rounds of one seat; see MemberStatus."""

    took_part: list[tuple[int, int]] = field(default_factory=list)
    missed: list[tuple[int, int]] = field(default_factory=list)
    weight: float | None = None

    def note(self, round: int, *, came: bool) -> None:
        """Add a finished round."""
        self.note_range(round, round, came=came)

    def note_range(self, first: int, last: int, *, came: bool) -> None:
        ranges = self.took_part if came else self.missed
        if not ranges or ranges[-1][1] < first - 1:
            ranges.append((first, last))
            del ranges[:-_MAX_RANGES]
        elif ranges[-1][1] < last:
            ranges[-1] = (ranges[-1][0], last)
