"""The table [attack] of a course file: nodes that send harmful updates, and in gossip also lie.

This module does not need torch.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields

from p2pfl.bounds import bounded, check_bounds, choose, one_of
from p2pfl.errors import require

__all__ = ["AttackSpec"]

_STRENGTHS: Mapping[str, float] = {  # the default of each attack; 0 if it has none
    "sign-flip": 10.0,
    "scale": 10.0,
    "gaussian": 10.0,
    "zero": 0.0,
    "nan": 0.0,
    "ipm": 0.5,
    "alie": 1.5,
    "min-max": 0.0,
    "min-sum": 0.0,
    "fang-krum": 0.0,
    "fang-trim": 2.0,
    "mimic": 0.0,
    "label-flip": 1.0,
    "backdoor": 1.0,
}
_INFORMED: Mapping[str, int] = {  # attacks that use several updates, with the smallest number of them
    "ipm": 1,
    "alie": 2,
    "min-max": 2,
    "min-sum": 2,
    "fang-krum": 3,
    "fang-trim": 1,
    "mimic": 1,
}
_TRIGGERS = ("square", "grid", "blend", "sine", "warp")
_OF_BACKDOORS = ("target", "share", "trigger", "examples", "radius")
_SIMULATED = ("trigger", "examples", "radius", "every", "only_round")
_LIES = ("rounds", "endings", "models")
_OMNISCIENT = ("fang-krum", "mimic")  # need the updates of honest seats


@dataclass(frozen=True, slots=True)
class AttackSpec:
    """The table [attack]: the attackers and their method. They follow the protocol, except for their `lies`."""

    name: str = one_of(*_STRENGTHS, default="")
    """The update that attackers send; empty for no attack. The default strength is in brackets, as a factor:
    `sign-flip`: the opposite of their update (10)
    `scale`: their update, multiplied (10)
    `gaussian`: noise, in proportion to their update (10)
    `zero`, `nan`: no change, or NaN
    `ipm`: the opposite of the mean update (0.5)
    `alie`: the mean, moved by this many standard deviations (1.5)
    `min-max`, `min-sum`: as far from the mean as possible without being an outlier
    `fang-krum`: as far against the mean as Krum still accepts
    `fang-trim`: beyond the most extreme value of each coordinate (2)
    `mimic`: the update of one honest seat
    `label-flip`: training with the classes in reverse order (1)
    `backdoor`: training with some images labelled as the target (1)"""
    seats: tuple[int, ...] = ()
    """The attacking seats. They cooperate."""
    strength: float = 0.0
    """The strength of the attack; 0 for its default."""
    knowledge: str = "own"
    """The updates that the attacks from `ipm` to `mimic` use: `own`, those of all of `seats`, trained honestly; or
    `all`, those of all honest seats, the worst case. Attackers train on the examples of these seats in every round."""
    target: int = 0
    """With `backdoor`: the number of the class that examples with the trigger should be taken for. The
    metric `attack_success` is the share of such examples, wherever the test part is evaluated."""
    share: float = bounded(0.5, above=0, most=1)
    """With `backdoor`: the share of an attacker's examples that get the trigger and the target's label."""
    lies: tuple[str, ...] = ()
    """In gossip, the attackers' false statements. `rounds`: the course is in its last round. `endings`: all nodes have
    finished. `models`: a node that catches up gets a harmful model; in streaming, also changes in the names of
    others."""
    trigger: str = field(default="square", repr=False)  # not in the repr, so that stored checkpoints still fit
    """With `backdoor`: a white `square` or a `grid` in the corner of an image, a random pattern (`blend`), stripes
    (`sine`), a distortion (`warp`), or `./file.py:function`, which gets a tensor of examples and returns them changed.
    Hosts take only `square`."""
    examples: str = field(default="", repr=False)
    """With `backdoor`, in a simulation: an .npz file whose array `x` has rare inputs, which replace the trigger.
    Attackers train on every second one, and the others measure the success."""
    radius: float = field(default=0.0, repr=False)
    """With `backdoor`, in a simulation: the largest L2 norm of the update, kept after each step; 0: no limit."""
    every: int = bounded(1, least=1, repr=False)
    """In a simulation: attack only in the rounds whose number is a multiple of this, and train honestly in between."""
    only_round: int = field(default=0, repr=False)
    """In a simulation: attack only in this round, counted from 1; 0: in all."""

    def __post_init__(self) -> None:
        if not self.name:
            given = [each.name for each in fields(self) if getattr(self, each.name) != each.default]
            require(not given, f"attack.{', attack.'.join(given)} is set, but attack.name is not; name an attack")
            return
        check_bounds(self, "attack")
        require(bool(self.seats), f"attack.name is {self.name!r}, but attack.seats is empty; list the attackers")
        require(len({*self.seats}) == len(self.seats), f"attack.seats is {self.seats}; list each seat once")
        self._check_strength()
        self._check_knowledge()
        for lie in self.lies:
            require(lie in _LIES, f"attack.lies has {lie!r}; it must be one of {', '.join(_LIES)}")
        require(self.target >= 0, f"attack.target is {self.target}; it must be the number of a class, from 0")
        aimless = "" if self.name == "backdoor" else self._given(_OF_BACKDOORS)
        require(not aimless, f"{aimless} is for backdoor, not for {self.name}; leave it out")
        shape = f"attack.trigger is {self.trigger!r}; it must be one of {', '.join(_TRIGGERS)}, or ./file.py:function"
        require(self.trigger in _TRIGGERS or ":" in self.trigger, shape)
        both = bool(self.examples) and self.trigger != "square"
        require(not both, "attack.examples replaces attack.trigger; leave one of them out")
        require(0 <= self.radius < math.inf, f"attack.radius is {self.radius}; it must be above 0, or 0 for no limit")
        require(self.only_round >= 0, f"attack.only_round is {self.only_round}; it must be a round, or 0 for all")
        both = self.every > 1 and self.only_round > 0
        require(not both, "attack.every and attack.only_round are both set; leave one of them out")

    def _given(self, names: Collection[str]) -> str:
        """The first of these settings that does not have its default; empty if there is none."""
        changed = (each.name for each in fields(self) if getattr(self, each.name) != each.default)
        return next((f"attack.{name}" for name in changed if name in names), "")

    def check_host(self) -> None:
        """Raise ConfigError for the settings that only a simulation takes."""
        given = self._given(_SIMULATED)
        require(not given, f"{given} is set, which only a simulation takes; leave it out, or use p2pfl simulate")

    def strikes(self, round: int) -> bool:
        """Whether attackers attack in a round, counted from 0."""
        return round + 1 == self.only_round if self.only_round else (round + 1) % self.every == 0

    def _check_strength(self) -> None:
        sound = 0 <= self.strength < math.inf
        require(sound, f"attack.strength is {self.strength}; it must be above 0, or 0 for the default")
        unused = self.strength > 0 and not _STRENGTHS[self.name]
        require(not unused, f"attack.strength is {self.strength}, but {self.name} has none; leave it out")
        tame = self.name == "fang-trim" and 0 < self.strength < 1
        require(not tame, f"attack.strength is {self.strength}; with fang-trim it must be at least 1")

    def _check_knowledge(self) -> None:
        choose("attack.knowledge", self.knowledge, ("own", "all"))
        idle = self.knowledge == "all" and self.name not in _INFORMED
        require(not idle, f"attack.knowledge is 'all', but {self.name} does not use it; leave it out")
        blind = self.name in _OMNISCIENT and self.knowledge == "own"
        sentence = f"attack.name is {self.name!r}, which needs the updates of honest seats"
        require(not blind, f"{sentence}; set attack.knowledge to 'all'")

    def check(self, holders: Collection[int]) -> None:
        """Raise ConfigError if a seat has no examples, or if the attack would know too few updates."""
        for seat in self.seats:
            require(seat in holders, f"attack.seats has seat {seat}, which holds no examples; leave it out")
        honest = len(holders) - len(self.seats)
        require(honest > 0, "attack.seats has all seats with examples; leave some of them honest")
        known, needed = (honest if self.knowledge == "all" else len(self.seats)), _INFORMED.get(self.name, 0)
        mend = "list fewer seats" if self.knowledge == "all" else "list more seats, or set attack.knowledge to 'all'"
        require(known >= needed, f"attack.name is {self.name!r}, which needs to know {needed} updates; {mend}")

    def watched(self, holders: Sequence[int]) -> tuple[int, ...]:
        """The seats whose updates the attack uses; none if an attacker's own update is enough."""
        if self.name not in _INFORMED:
            return ()
        if self.knowledge == "own":
            return tuple(sorted(self.seats))
        honest = (seat for seat in holders if seat not in self.seats)
        return (next(honest),) if self.name == "mimic" else tuple(honest)

    @property
    def force(self) -> float:
        """The strength, or its default."""
        return self.strength or _STRENGTHS[self.name]

    def __str__(self) -> str:
        force = f" of strength {self.force:g}" if self.force else ""
        who = f"seat {self.seats[0]} attacks" if len(self.seats) == 1 else f"seats {_listed(self.seats)} attack"
        informed = ", knowing what all others learn" if self.knowledge == "all" else ""
        lying = f", with lies about {', '.join(self.lies)}" if self.lies else ""
        when = f" in round {self.only_round}" if self.only_round else f" every {self.every} rounds" * (self.every > 1)
        return f"{who} with {self.name}{force}{when}{informed}{lying}"


def _listed(seats: Sequence[int]) -> str:
    return f"{', '.join(map(str, seats[:-1]))} and {seats[-1]}"
