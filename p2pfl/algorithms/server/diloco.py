"""DiLoCo: clients take many steps with a persistent optimizer, and the server uses Nesterov momentum.

A. Douillard, Q. Feng, A. A. Rusu, R. Chhaparia, Y. Donchev, A. Kuncoro, M. Ranzato, A. Szlam, J. Shen: "DiLoCo:
Distributed Low-Communication Training of Language Models", 2023, https://arxiv.org/abs/2311.08105, algorithm 1:

    client    from theta, H steps of AdamW, whose moments stay at the client, to theta_i
    server    delta <- theta - mean(theta_i);   v <- momentum v + delta;   theta <- theta - lr (delta + momentum v)

The paper trains large language models with hundreds of steps per round. Its settings are `optimizer = "AdamW"`,
`lr = 4e-4`, `weight_decay = 0.1`, and `steps` for H. Small models with few steps per round learn much more slowly with
AdamW than with SGD, even at a higher learning rate.

Deviations: the inner optimizer is that of the table [train], which is plain SGD by default. Clients send models instead
of differences; the mean is the same. A client that has lost its moments, for example in a restart without a journal,
starts with new ones. Running statistics of a model have no gradient and are averaged.
"""

from dataclasses import dataclass

from p2pfl.algorithms.server.fedopt import PARTIAL, FedAvgMSettings, descending
from p2pfl.rounds.algorithm import Traits
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.settings import Weighting
from p2pfl.rounds.server.strategy import PersistentOptimizerTraining, Strategy, Training

__all__ = ["DILOCO", "DilocoSettings"]


@dataclass(frozen=True, slots=True)
class DilocoSettings(FedAvgMSettings):
    """The settings of diloco, in the table [course] of a course file."""

    name: str = "diloco"
    weights: Weighting = "equal"
    """`equal`, as in the paper: all updates count the same. `examples`: an update counts by its client's number of
    examples.
    """
    server_lr: float = 0.7
    """The learning rate of the server's optimizer in the first round."""
    server_momentum: float = 0.9
    """The share of the last direction that is kept in the next one."""
    server_nesterov: bool = True
    """Whether to use Nesterov momentum, as in the paper, or else heavy-ball momentum. With a server_lr of 1 and no
    momentum, this is federated averaging with persistent client optimizers.
    """
    carry: bool = True
    """Whether the clients' optimizers keep their state between rounds. This makes no difference for plain SGD, which
    has neither momentum nor moments.
    """


def _rule(learner: Learner, settings: DilocoSettings) -> Strategy:
    inner = PersistentOptimizerTraining if settings.carry and learner.has_optimizer_state else Training
    return descending(learner, settings, inner)


_TRAITS = Traits(requires=(PARTIAL,), invariants=("I1", "I2", "I9", "I10"))
DILOCO = server_algorithm("diloco", DilocoSettings, _rule, remembers=True, traits=_TRAITS)
"""Clients take many steps, the server uses momentum. For large models and slow links.
https://arxiv.org/abs/2311.08105
"""
