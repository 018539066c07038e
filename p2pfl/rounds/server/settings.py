"""The settings of algorithms with a server: rounds, cohorts, deadlines, evaluation."""

from __future__ import annotations  # noqa: TID251 - or notebooks could not show the public signatures

from dataclasses import dataclass, field, replace
from functools import cache
from typing import TYPE_CHECKING, ClassVar, Literal

from p2pfl.aggregators.spec import RobustSpec
from p2pfl.bounds import bounded, check_bounds, choose
from p2pfl.errors import require
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.per_seat import check_allowance
from p2pfl.rounds.endless import lift_rounds
from p2pfl.rounds.secure_settings import SecAggSpec
from p2pfl.rounds.server.client_sampling import SAMPLERS, SamplerSpec
from p2pfl.rounds.server.optimizer_settings import DEFAULTS, OptimizerName, OptimizerSpec, RateSchedule
from p2pfl.rounds.server.round_rules import RoundRules
from p2pfl.rounds.stopping import Better, Goal
from p2pfl.system.declarations import annotated_names

if TYPE_CHECKING:
    from p2pfl.topology.graph import Topology

__all__ = ["Evaluators", "FedAvgSettings", "Weighting"]

Evaluators = Literal["server", "clients", "both", "none"]
Weighting = Literal["examples", "equal"]
_BY_SPEC = {"checked_by": OptimizerSpec}  # a user's field of the same name has its own choices

_ADAPTIVE_LR = {"adagrad": 0.1, "adam": 0.02, "yogi": 0.02}  # the steps of Adagrad shrink from the first round on
_LAGGING_MOMENTUM = 0.3


@dataclass(frozen=True, slots=True)
class FedAvgSettings:
    """The settings of fedavg, in the table [course] of a course file."""

    _lags: ClassVar[bool] = False  # whether old updates act on later steps, as momentum does

    name: str = "fedavg"
    rounds: int = bounded(30, least=1)
    """The maximum number of rounds."""
    endless: bool = field(default=False, kw_only=True)
    """Train until the node is stopped, and read new data as they arrive. `rounds` then has no effect."""
    round_seconds: float = bounded(0.0, least=0, kw_only=True)
    """The least time from the start of one round to the start of the next; 0: no pause."""
    fraction: float = bounded(1.0, above=0, most=1)
    """The share of the sites that takes part in a round, the cohort."""
    sampler: str = "uniform"
    """The method to draw a cohort. `uniform`: random. `responsiveness`: by speed. `grouped`: sites of similar speed
    together. `power-of-choice`: sites with a high loss. `oort`: by loss and speed. Or a function of your own:
    `./mine.py:choose`.
    """
    favour: Literal["fast", "slow"] = "fast"
    """With `responsiveness`: prefer `fast` sites, or `slow` ones, so that all send updates equally often."""
    candidates: float = bounded(2.0, least=1)
    """With `power-of-choice`: draw so many times the cohort as candidates, and take those with the highest loss."""
    groups: int = bounded(10, least=1)
    """With `grouped`: the number of groups of sites with similar speed."""
    ask: tuple[str, ...] = field(default=(), kw_only=True, repr=False)
    """The facts that each site tells the sampler before it is first drawn: `examples`, their number, and `speed`, the
    time of a training. Without them, a sampler learns both from a site's first update.
    """
    over_selection: float = bounded(0.0, least=0)
    """The share of additional sites that are asked, relative to the cohort."""
    quorum: float = bounded(1.0, above=0, most=1)
    """The share of the cohort whose updates are enough. The other requests of the round are then cancelled."""
    deadline_seconds: float = bounded(0.0, least=0)
    """Each training and each evaluation ends after this time, with what has arrived. 0: once half of the sites have
    answered, the others have ten times their own recent pace, and at least five minutes; among peers, one minute.
    """
    deadline: Literal["fixed", "adaptive"] = field(default="fixed", kw_only=True, repr=False)
    """`fixed`, or `adaptive`: begin with `deadline_seconds`, double it and repeat a round that has fewer updates than
    `min_clients` and the quorum, and shorten it after five good rounds.
    """
    grace_seconds: float = bounded(0.0, least=0)
    """After the quorum is reached, the other sites of the round have this much time left."""
    rejoin_seconds: float = bounded(30.0, least=0)
    """A site that is cut off has this much time to reconnect, and is asked again; 0: the round continues
    without it. The default is an upper limit: a peer, and a site that is often away, has less time.
    """
    exclude_after: int = bounded(3, least=0)
    """A site that fails in so many rounds in a row is excluded from the next one, then from the next two, four, and
    so on; 0: never.
    """
    most_examples: int = bounded(100_000_000, least=1)
    """The most examples that an update may claim. The server rejects updates that claim more."""
    weights: Weighting = "examples"
    """`examples`: an update counts by its site's number of examples. `equal`: all updates count the same. That is
    the default in a course file with [privacy].
    """
    coordinator: Literal["fixed", "peers", "elect"] = "fixed"
    """`fixed`: seat 0 is the server, and all wait while it is away. `peers`: there is no server. Every node trains and
    holds the whole state, and they elect a leader. A round counts once a majority has saved and signed it. `elect`: the
    same, but seat 0 trains only with `server_trains`. `peers` is stored as `elect` with `server_trains = true`.
    """
    server_trains: bool = field(default=False, kw_only=True)
    """The server in seat 0 has examples too, and trains on them like a site. It then counts as a site in all other
    settings.
    """
    hosts_may_set: tuple[str, ...] = field(default=(), kw_only=True, repr=False)
    """The settings of [train] that a joining host may choose for itself, as with `--train.batch-size`: any of
    `accumulate`, `batch_size`, `epochs`, `lr`, `steps` and `within_seconds`.
    """
    min_clients: int = bounded(0, least=0)
    """Every round waits until so many sites are linked, and is repeated if it loses too many. 0: the first round
    waits for all, and later ones need one.
    """
    evaluate: Evaluators = "server"
    """`server`: on the test examples. `clients`: each site on its examples of partition.holdout, or else on its
    own test examples. `both`. `none`.
    """
    evaluate_every: int = bounded(1, least=1)
    """Evaluate after every so many rounds."""
    unseen: float = bounded(0.0, least=0, below=1)
    """The share of the sites that never train. They are drawn by seed and only evaluate. Their metrics are reported
    separately, as `unseen_accuracy` and `unseen_loss`.
    """
    finetune_epochs: int = bounded(0, least=0)
    """Before each evaluation and at the end, each site trains its own copy of the model for so many epochs on its
    examples. This training is never sent.
    """
    finetune_lr: float = bounded(0.0, least=0)
    """The learning rate of this training; 0: train.lr."""
    finetune_reset: tuple[str, ...] = field(default=(), kw_only=True, repr=False)
    """Patterns of tensors, such as `head.*`. This training draws them anew, and changes only them."""
    patience: int = bounded(0, least=0)
    """Stop after so many evaluations without improvement; 0: never."""
    target_accuracy: float = bounded(0.0, least=0)
    """Stop as soon as this accuracy is reached; 0: never."""
    target: float = 0.0
    """Stop as soon as the metric `best_by` reaches this; 0: never."""
    keep: Literal["last", "best"] = "last"
    """The result of the course: the model of the `last` round, or the `best` model."""
    best_by: str = ""
    """The metric that `keep`, `patience` and `target` use: any metric that a round reports. Empty: accuracy, or loss if
    there is no accuracy; if sites evaluate personal models, `client_accuracy` or `client_loss`.
    """
    best_is: Better = "auto"
    """Whether the `highest` or the `lowest` value is best; `auto`: the lowest for a loss or an error, the highest for
    other built-in metrics. A metric of your own needs this setting, unless it has a usual name such as `error` or `f1`.
    """
    diagnose: bool = False
    """Report for each round how similar the updates are: dissimilarity, gradient diversity, norm, and distance to their
    mean. This costs one pass over each update.
    """
    privacy: Literal["plain", "secagg", "secagg+consistency", "additive", "threshold"] = "plain"
    """`plain`: the server sees the update of each site. `secagg`: it sees only their sum, if it follows the protocol.
    `secagg+consistency`: it sees only their sum even if it does not. `additive` and `threshold`: it sees only their
    sum, with at most 16 sites; `additive` needs all of them, `threshold` tolerates the loss of a third.
    """
    server_optimizer: OptimizerName = field(default="none", metadata=_BY_SPEC, kw_only=True, repr=False)
    """The server takes the algorithm's step as a gradient for `sgd`, `adagrad`, `adam` or `yogi`; or `none`."""
    server_lr: float = field(default=1.0, kw_only=True, repr=False)
    """The learning rate of this optimizer in the first round. If left out: 0.1 in adagrad, 0.02 in adam and yogi."""
    server_schedule: RateSchedule = field(default="constant", metadata=_BY_SPEC, kw_only=True, repr=False)
    """The schedule of the learning rate over the rounds: `constant`, `step` or `cosine`."""
    server_schedule_rounds: int = field(default=10, kw_only=True, repr=False)
    """`step`: the number of rounds between two drops. `cosine`: the number of rounds until the lowest rate."""
    server_schedule_factor: float = field(default=0.1, kw_only=True, repr=False)
    """`step`: the factor of each drop. `cosine`: the lowest rate, as a factor of the first one."""
    server_momentum: float = field(default=-1.0, kw_only=True, repr=False)
    """The share of the last direction that is kept. -1: 0 for adagrad, else 0.9; 0.3 in fedbuff, fedasync, feddyn."""
    server_nesterov: bool = field(default=False, kw_only=True, repr=False)
    """Whether to use Nesterov momentum; only for sgd."""
    server_beta2: float = field(default=0.99, kw_only=True, repr=False)
    """For adam and yogi: how slowly the mean of the squared gradients changes."""
    server_tau: float = field(default=1e-3, kw_only=True, repr=False)
    """Added to the root in the denominator; not for sgd. Smaller values make the parameters' steps more different."""
    secagg: SecAggSpec = field(default_factory=SecAggSpec)
    robust: RobustSpec = field(default_factory=RobustSpec)

    def __post_init__(self) -> None:
        lift_rounds(self)
        if self.coordinator == "peers":  # one spelling for hashes, stored runs and other hosts
            object.__setattr__(self, "coordinator", "elect")
            object.__setattr__(self, "server_trains", True)
        check_allowance(self.hosts_may_set)
        for name in self.ask:
            require(name in ("examples", "speed"), f"course.ask has {name!r}; it can have examples and speed")
        check_bounds(self, "course")
        if ":" not in self.sampler:
            choose("course.sampler", self.sampler, SAMPLERS)
        spec = self.optimizer_spec()
        for name, default in DEFAULTS.items():
            if self._declarer(name) is FedAvgSettings and getattr(self, name) != default:
                spec.require_effect(name)

    def _declarer(self, name: str) -> type:
        """The class that has declared a field last."""
        settings: type = type(self)
        return _declarers(settings)[name]

    def optimizer_spec(self) -> OptimizerSpec:
        """The settings of the server's optimizer. A field that a user's class declares is not among them."""
        ours = (name for name in DEFAULTS if self._declarer(name).__module__.startswith("p2pfl."))
        spec = OptimizerSpec(**{name: getattr(self, name) for name in ours})
        if self._lags and spec.server_momentum == -1:
            spec = replace(spec, server_momentum=min(spec.momentum, _LAGGING_MOMENTUM))
        if spec.server_lr == 1 and spec.server_optimizer in _ADAPTIVE_LR:
            return replace(spec, server_lr=_ADAPTIVE_LR[spec.server_optimizer])
        return spec

    def optimizer_layer(self) -> OptimizerSpec | None:
        """The optimizer that wraps the algorithm, if any. One that declares `server_optimizer` applies it itself."""
        wraps = self.server_optimizer != "none" and self._declarer("server_optimizer") is FedAvgSettings
        return self.optimizer_spec() if wraps else None

    def own_step(self) -> float:
        """The size of the algorithm's own step: `server_lr`, unless an optimizer applies that."""
        return 1.0 if self.optimizer_layer() else self.server_lr

    @property
    def aim(self) -> Goal:
        return Goal(self.best_by, self.best_is, self.patience, self.target, self.target_accuracy)

    @property
    def hears_all(self) -> bool:
        """Whether a round uses every update that it asks for."""
        return self.quorum == 1 and not (self.deadline_seconds or self.over_selection)

    @property
    def rules(self) -> RoundRules:
        by_examples = self.weights == "examples" and self.robust.plain
        return RoundRules(
            fraction=self.fraction,
            over_selection=self.over_selection,
            quorum=self.quorum,
            deadline_seconds=self.deadline_seconds,
            adaptive=self.deadline == "adaptive",
            grace_seconds=self.grace_seconds,
            rejoin_seconds=self.rejoin_seconds,
            min_clients=self.min_clients,
            exclude_after=self.exclude_after,
            most_examples=self.most_examples,
            by_examples=by_examples,
            unseen=self.unseen,
            sampling=SamplerSpec(self.sampler, self.favour, self.candidates, self.groups, by_size=not by_examples),
            robust=self.robust,
        )

    def client_rounds(self, topology: Topology, seat: int) -> int:
        """The most updates that the course asks of a client."""
        return self.rounds

    def enough(self, clients: int) -> int:
        """The number of updates that end a round, if there are `clients` clients."""
        rules = self.rules
        return rules.enough(clients - rules.unseen_of(clients))

    def finetuning(self, train: TrainSpec) -> TrainSpec | None:
        """The settings for the training before an evaluation, derived from `train`.

        None if there is no such training.
        """
        if not self.finetune_epochs:
            return None
        return replace(train, epochs=self.finetune_epochs, steps=0, lr=self.finetune_lr or train.lr)


@cache
def _declarers(settings: type) -> dict[str, type]:
    return {name: base for base in reversed(settings.__mro__) for name in annotated_names(base)}
