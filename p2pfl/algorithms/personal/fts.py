"""Federated Thompson sampling: each client tunes its own model, and sometimes tries what suits another client.

Z. Dai, K. H. Low, P. Jaillet: "Federated Bayesian Optimization via Thompson Sampling", NeurIPS 2020,
https://arxiv.org/abs/2010.10154: algorithm 1.

A round is one trial: a client trains the first model alone with one arm, measures the gain y on its held-out examples,
and keeps its best model. It models y as phi(arm) . w, where phi are random Fourier features that all clients have in
common. That approximates a Gaussian process. With the features F of its trials, the posterior is

    w ~ Normal(inv(A) F' y, noise inv(A)),    A = F' F + noise I

A client draws w, and tries the arm with the highest phi(arm) . w. After `alone` trials it shares one draw. In its t-th
trial after that, it uses the draw of another client with probability 1 / sqrt(t), and each such draw at most once.

Deviations: all clients tune at the same time, and the server passes the draws on, one in each round. A client's own
draws use the random features too, not the exact process. The kernel is fixed, and knows only the order of each
setting's values. No arm is tried twice while another is untried.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.algorithm import RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.arms import EQUAL_ROUNDS, ArmSettings, trained_by, try_arm
from p2pfl.rounds.server.settings import Evaluators
from p2pfl.rounds.server.strategy import Seatwise, SingleUpdate, Strategy, Trained
from p2pfl.rounds.server.wrappers.apart import NOTHING, OwnModelTraining, everything, served_by

__all__ = ["FTS", "FtsSettings", "arm_features", "posterior_draw"]

_FEATURES = 100
_LENGTH_SCALE = 0.3  # of the kernel; the values of each setting lie between 0 and 1
_NOISE = 0.01  # the variance of a standardised gain
Matrix = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class FtsSettings(ArmSettings):
    """The settings of fts, in the table [course] of a course file."""

    name: str = "fts"
    evaluate: Evaluators = "clients"
    alone: int = bounded(3, least=1)
    """The number of trials after which a client shares its draw. One round is one trial."""

    @property
    def exposed(self) -> str:
        """Notes for the user about what others learn in this course."""
        return "no model leaves a client, but the server and the other clients learn which settings suit its data"


def arm_features(settings: ArmSettings, seed: int) -> Matrix:
    """The random Fourier features of each arm, as rows of length 1. Their products approximate a Gaussian kernel."""
    axes = {name: sorted(values) for name, values in settings.axes.items()}
    places = [
        [values.index(arm[name]) / max(len(values) - 1, 1) for name, values in axes.items()]
        for arm in settings.configurations
    ]
    rng = np.random.default_rng(seed_of(seed, "features", 0, 0))
    angles = np.array(places) @ rng.normal(0, 1 / _LENGTH_SCALE, (len(axes), _FEATURES))
    waves: Matrix = np.cos(angles + rng.uniform(0, 2 * math.pi, _FEATURES))
    waves /= np.sqrt((waves**2).sum(1, keepdims=True))
    return waves


def posterior_draw(features: Matrix, gains: Matrix, rng: np.random.Generator) -> Matrix:
    """Draw weights, given the features of the tried arms as rows, and their gains. The gains are standardised."""
    scaled = (gains - gains.mean()) / (gains.std() or 1.0) if len(gains) else gains
    prior = rng.normal(size=len(features.T))
    missed = scaled - features @ prior - rng.normal(0, math.sqrt(_NOISE), len(gains))
    # Correcting a draw from the prior gives the same distribution, and needs a matrix only as large as the trials.
    drawn: Matrix = prior + features.T @ np.linalg.solve(features @ features.T + _NOISE * np.eye(len(gains)), missed)
    return drawn


class DrawRelay(Seatwise):
    """The server's half: keeps the first draw of each client, and offers each one to each other client once."""

    def __init__(self, parts: Payload, served: Payload) -> None:
        self._parts, self._served = parts, served
        self._draws: dict[int, Tensor] = {}  # by seat, in the order of their arrival
        self._offers: dict[int, int] = {}  # by seat: the number of draws that it has been offered

    def _offer(self, seat: int) -> Tensor | None:
        seats = list(self._draws)
        place = seats.index(seat) if seat in seats else None
        others = [] if place is None else [*seats[place + 1 :], *seats[:place]]
        return next((self._draws[other] for other in others[self._offers.get(seat, 0) :]), None)

    def broadcast_to(self, params: Tensor, seat: int, round: int) -> Tensor:
        offer = self._offer(seat)
        return self._parts.join(params=torch.zeros(NOTHING), draw=torch.zeros(_FEATURES) if offer is None else offer)

    def absorb_each(self, params: Tensor, updates: Mapping[int, SingleUpdate], round: int) -> Tensor:
        self._offers |= {seat: self._offers.get(seat, 0) + 1 for seat in updates if self._offer(seat) is not None}
        for seat, update in updates.items():
            if (draw := self._parts.split(update.vector)["draw"]).any():
                self._draws.setdefault(seat, draw.clone())
        return params

    def serve_to(self, params: Tensor, seat: int) -> Tensor:
        return params if self._served.numel == len(params) else torch.zeros(NOTHING)

    def figures(self) -> dict[str, float]:
        return {"draws": len(self._draws)}

    def state(self) -> RoleState:
        if not self._draws:
            return {}
        offers = torch.tensor([[seat, self._offers.get(seat, 0)] for seat in self._draws])
        return {"draws": torch.stack(list(self._draws.values())), "offers": offers}

    def resume(self, state: RoleState) -> None:
        if state:
            self._offers = dict(as_tensor(state["offers"]).tolist())
            self._draws = dict(zip(self._offers, as_tensor(state["draws"]), strict=True))


class ThompsonTraining(OwnModelTraining):
    """The client's half: runs one trial in each round, and keeps the model of its best one."""

    def __init__(self, parts: Payload, features: Matrix, trains: Sequence[TrainSpec], alone: int) -> None:
        self._parts, self._features, self._trains, self._alone = parts, features, trains, alone
        self.trials: list[tuple[int, float]] = []
        """The arm and the gain of each trial."""

    def _draw(self, rng: np.random.Generator) -> Matrix:
        arms, gains = [arm for arm, _ in self.trials], np.array([gain for _, gain in self.trials])
        return posterior_draw(self._features[arms], gains, rng)

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        rng = np.random.default_rng(seed_of(learner.seed, "thompson", round, learner.seat))
        offer, since = self._parts.split(received)["draw"], len(self.trials) - self._alone + 1
        borrows = since >= 1 and bool(offer.any()) and rng.random() < 1 / math.sqrt(since)
        scores = self._features @ (offer.double().numpy() if borrows else self._draw(rng))
        untried = sorted(set(range(len(scores))) - {arm for arm, _ in self.trials})
        arm = max(untried or range(len(scores)), key=lambda arm: scores[arm])
        tried = await try_arm(learner, learner.model.initial, round, self._trains[arm])
        if all(tried.gain > gain for _, gain in self.trials):
            self.own = tried.trained.vector
        self.trials.append((arm, tried.gain))
        shared = self._draw(rng) if len(self.trials) == self._alone else np.zeros(_FEATURES)
        update = self._parts.join(params=torch.zeros(NOTHING), draw=torch.from_numpy(shared).float())
        return tried.trained._replace(vector=update)

    def state(self) -> RoleState:
        return {**super().state(), "trials": torch.tensor(self.trials, dtype=torch.float64)} if self.trials else {}

    def resume(self, state: RoleState) -> None:
        super().resume(state)
        self.trials = [(int(arm), gain) for arm, gain in as_tensor(state["trials"]).tolist()] if state else []


def _fts(learner: Learner, settings: FtsSettings) -> Strategy:
    trains = [trained_by(learner.train, configuration) for configuration in settings.configurations]
    parts, served = Payload(learner.model, params=NOTHING, draw=_FEATURES), served_by(learner)
    features = arm_features(settings, learner.seed)
    return Strategy(
        parts, parts, lambda: DrawRelay(parts, served),
        lambda: ThompsonTraining(parts, features, trains, settings.alone), served, comparable=False,
    )  # fmt: skip


_TRAITS = Traits(
    only_fits=False,
    needs_each_update=True,
    sends_extra_state=True,
    whole=False,
    comparable_updates=False,
    kept=everything,
    requires=EQUAL_ROUNDS,
)
FTS = server_algorithm("fts", FtsSettings, _fts, remembers=True, compresses=False, traits=_TRAITS)
"""Each client tunes a model of its own, with hints from the others. https://arxiv.org/abs/2010.10154"""
