"""Token accounts limit how often a node sends: it can react to messages at once, and still keeps to a rate.

G. Danner, M. Jelasity: "Token Account Algorithms: The Best of the Proactive and Reactive Worlds", ICDCS 2018,
https://doi.org/10.1109/ICDCS.2018.00090.

A node earns one token per period, and each message costs one. With `a` tokens in the account, a new token is spent at
once with probability P(a), and saved otherwise. When a message arrives, the node sends R(a, useful) messages. R is
never above a, and P is 1 at the capacity C. So a node sends at most t + C messages in any t periods, and never holds
more than C tokens. A node that receives nothing still sends one message per period, so messages never die out.

    proactive      P = 1                                             R = 0
    simple         P = 1 if a >= C, else 0                           R = 1 if a > 0, else 0
    generalized    as simple                                         R = floor((A - 1 + a) / A); 2 A if not useful
    randomized     P = (a - A + 1) / (C - A + 1), within [0, 1]      R = a / A rounded at random if useful, else 0

A is the reactivity: with 1, a node spends its whole account at once; higher values spend it more slowly. If all
messages are useful, a randomized account holds A C / (C + 1) tokens on average.
"""

from dataclasses import dataclass
from random import Random

__all__ = ["Generalized", "Proactive", "Randomized", "Simple", "TokenAccount"]


@dataclass(frozen=True, slots=True)
class Proactive:
    """Sends one message per period, whatever arrives: plain gossip. Subclasses spend their tokens in other ways."""

    def proactive(self, tokens: int) -> float:
        """The probability that a new token is spent at once."""
        return 1.0

    def reactive(self, tokens: int, *, useful: bool) -> float:
        """The number of messages to send after receiving one. A fraction is the probability of one more."""
        return 0.0


@dataclass(frozen=True, slots=True)
class Simple(Proactive):
    """Sends one message for each received one, as long as there are tokens.

    >>> [Simple(3).proactive(a) for a in (2, 3)], [Simple(3).reactive(a, useful=False) for a in (0, 1, 3)]
    ([0.0, 1.0], [0.0, 1.0, 1.0])
    """

    capacity: int

    def proactive(self, tokens: int) -> float:
        return float(tokens >= self.capacity)

    def reactive(self, tokens: int, *, useful: bool) -> float:
        return float(tokens > 0)


@dataclass(frozen=True, slots=True)
class Generalized(Simple):
    """Sends more messages if there are more tokens.

    >>> [Generalized(6, 2).reactive(a, useful=True) for a in range(7)]
    [0.0, 1.0, 1.0, 2.0, 2.0, 3.0, 3.0]
    >>> [Generalized(6, 2).reactive(a, useful=False) for a in range(7)]
    [0.0, 0.0, 0.0, 1.0, 1.0, 1.0, 1.0]
    """

    reactivity: int

    def reactive(self, tokens: int, *, useful: bool) -> float:
        return float((self.reactivity - 1 + tokens) // (self.reactivity if useful else 2 * self.reactivity))


@dataclass(frozen=True, slots=True)
class Randomized(Generalized):
    """Like Generalized, but with random choices. The fuller the account, the more likely a message without any reason.

    >>> [Randomized(4, 2).proactive(a) for a in range(5)], [Randomized(4, 2).reactive(a, useful=True) for a in range(5)]
    ([0.0, 0.0, 0.3333333333333333, 0.6666666666666666, 1.0], [0.0, 0.5, 1.0, 1.5, 2.0])
    """

    def proactive(self, tokens: int) -> float:
        spare = tokens - self.reactivity + 1
        return min(1.0, max(0.0, spare / (self.capacity - self.reactivity + 1)))

    def reactive(self, tokens: int, *, useful: bool) -> float:
        return tokens / self.reactivity if useful else 0.0


@dataclass(slots=True)
class TokenAccount:
    """The token account of one node."""

    strategy: Proactive
    tokens: int = 0

    def grant(self, draw: Random) -> bool:
        """Add the token of a new period. Returns True if it must be spent at once, by sending a message."""
        if draw.random() < self.strategy.proactive(self.tokens):
            return True
        self.tokens += 1
        return False

    def reaction(self, draw: Random, *, useful: bool) -> int:
        """The number of messages to send after receiving one. Call `spend` for them."""
        many = self.strategy.reactive(self.tokens, useful=useful)
        return int(many) + (draw.random() < many % 1)

    def spend(self, messages: int) -> None:
        """Remove the tokens for these messages, which were sent in reaction to a received one."""
        assert 0 <= messages <= self.tokens, (
            f"{messages} messages cost more than the {self.tokens} tokens in the account"
        )
        self.tokens -= messages
