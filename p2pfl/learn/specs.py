"""The course-file tables for the model, local training and metrics, as plain values.

Each class is one table (`[model]`, `[train]`, `[metrics]`) and one group of command-line options. So the fields have
plain types only, and this module does not import torch.
"""

import math
import re
from dataclasses import dataclass, field, replace
from typing import Literal

from p2pfl.bounds import bounded, check_bounds, choose
from p2pfl.data.specs import Option
from p2pfl.errors import ConfigError, require, unknown

__all__ = [
    "BY_CLIENTS", "CLIENT", "OF_ANSWERS", "OF_TOKENS", "PROBE", "RANKING", "TESTED", "UNSEEN", "MetricsSpec",
    "ModelSpec", "Tier", "TrainSpec", "metric_name",
]  # fmt: skip

CLIENT = "client_"
"""Prefix of a metric that was measured on the clients' own examples."""
UNSEEN = "unseen_"
"""Prefix of a metric that was measured by clients that never train."""
BY_CLIENTS = (CLIENT, UNSEEN)
TESTED = "test_"
"""Follows one of these prefixes in a metric on the test rows of clients that also have validation rows."""

OF_ANSWERS = ("exact_match", "multiple_choice", "rouge_1", "rouge_2", "rouge_l")
"""The metrics of instructions; see learn/evaluation/answers.py."""
OF_TOKENS = ("perplexity", *OF_ANSWERS)
"""Those of language models."""
RANKING = re.compile(r"(hit_rate|ndcg)_[1-9]\d*", re.ASCII)
"""The metrics of `ranked` in learn/evaluation/metrics.py."""
PROBE = re.compile(r"probe(_[1-9]\d{0,8})?", re.ASCII)
"""Those of the contrastive task; see learn/evaluation/probe.py."""


@dataclass(frozen=True, slots=True)
class ModelSpec:
    """The table [model] of a course file: the model to train, and its loss."""

    name: str = "mlp"
    """`logistic`, `mlp`, `cnn`, `char-lstm`, `transformer` (for text; with the parameters `layers`, `heads` and
    `width`), `matrix-factorization` (for ratings), `gcn`, `sage`, `gat`, `gin`, `gpr` (see docs/how-to/tasks.md),
    `resnet8` and `resnet18` (with the parameter `norm`: `group` or `batch`), or your own module:
    `package.module:Class` or `./file.py:Class`. Your class gets `input_shape` (without the batch) and `outputs` if it
    has parameters with these names, and for ratings also `sizes` (the numbers of users and items) and their `mean`.
    `language-model`, `text-classifier` and `image-classifier` are pretrained;
    parameters = {pretrained = NAME, rank = 8} names a model of
    the Hugging Face hub or its folder, and the rank of its adapters. Only the adapters are trained and sent. They
    also take `method`, `modules`, `alpha`, `virtual_tokens`, `base` and `checkpointing`. `script`: the sites'
    scripts bring the model and the data; see docs/reference/topologies.md."""
    hidden: tuple[int, ...] = ()
    """Widths of the hidden layers, for a model that takes `hidden`; empty for the model's default."""
    parameters: dict[str, Option] = field(default_factory=dict)
    """More keyword parameters for the model."""
    loss: str = "auto"
    """`cross_entropy`, `mse`, `bce`, your own `package.module:function` of (outputs, targets) that returns the mean
    over the batch, or `auto`: cross_entropy for classes, mse for numbers."""
    start: str = ""
    """Start from these weights: the folder of a finished run, or a file made by safetensors.torch.save_model. On hosts,
    only the first one needs them, unless the others must begin with the same weights."""
    wire: Literal["float32", "bfloat16"] = "float32"
    """The number format in which models are sent: `float32`, or `bfloat16`, which takes half the bytes. Nodes still
    train and average in float32."""
    scores: int | str = field(default="", kw_only=True)
    """The part with the scores, if the model returns a tuple, a dict or an object: a position (2 or -1), a key, an
    attribute, or a path such as "0.1". Empty: the part named `logits`, or the only tensor of more than one number."""

    def __post_init__(self) -> None:
        require(bool(self.name), "model.name is empty; name a model or package.module:Class")
        check_bounds(self, "model")
        low = any(width < 1 for width in self.hidden)
        require(not low, f"model.hidden is {self.hidden}; every width must be at least 1")


@dataclass(frozen=True, slots=True)
class TrainSpec:
    """The table [train] of a course file: the local training of one client in one round."""

    epochs: int = bounded(1, least=1)
    """Passes over the client's examples."""
    steps: int = bounded(0, least=0)
    """Number of batches to train on; above 0, it replaces `epochs`."""
    batch_size: int = bounded(32, least=1)
    """Examples in a batch; the last batch of a pass may have fewer."""
    drop_last: bool = False
    """Leave out a last batch that is not full, unless it is the only one: batch normalisation cannot train on a batch
    of one."""
    lr: float = bounded(0.1, least=0)
    """Learning rate of the first round."""
    schedule: Literal["constant", "step", "cosine"] = "constant"
    """The learning rate's schedule over the rounds: `constant`, `step`, `cosine`."""
    schedule_rounds: int = bounded(10, least=1)
    """step: rounds between two drops; cosine: rounds until the end of the half wave."""
    schedule_factor: float = bounded(0.1, least=0)
    """step: factor of each drop; cosine: factor of the rate that is left at the end."""
    momentum: float = bounded(0.0, least=0, below=1)
    """Momentum of plain SGD. It starts at zero in every round."""
    weight_decay: float = bounded(0.0, least=0)
    """Weight decay: this factor of the weights is added to the gradient."""
    proximal: float = bounded(0.0, least=0)
    """Pull towards the weights at the start of the round: mu of FedProx (Li et al., MLSys 2020)."""
    repeat: int = bounded(1, least=1)
    """Consecutive steps on each batch."""
    follow: float = bounded(0.0, least=0, most=1)
    """After each batch, moves the point that train.proximal pulls towards by this fraction of the way to the weights,
    from 0 to 1: the Moreau envelopes of `pfedme`."""
    clip: float = bounded(0.0, least=0)
    """Largest L2 norm of a batch's gradient, if above 0. Clipping comes before weight decay and train.proximal."""
    label_smoothing: float = bounded(0.0, least=0, below=1)
    """Share of each target that is spread evenly over all classes, for cross_entropy. Evaluation does not use it
    (Szegedy et al., CVPR 2016, https://arxiv.org/abs/1512.00567)."""
    accumulate: int = bounded(1, least=1)
    """Number of batches in a pass whose gradients make one step. The result is that of one batch this many times as
    large, in less memory."""
    sam_rho: float = bounded(0.0, least=0)
    """Radius of sharpness-aware minimisation, if above 0. Each step uses the gradient at the point within this radius
    where the loss is worst, which costs a second backward pass (Foret et al., ICLR 2021)."""
    sam_adaptive: bool = False
    """Measure the radius in proportion to the weights (ASAM, Kwon et al., ICML 2021). train.sam_rho should then be
    about ten times as large."""
    function: str = ""
    """Your own training function, `package.module:function` or `./file.py:function`, instead of the built-in training.
    It gets the arguments that it has parameters for: a `module` to train in place, the client's `x` and `y` or its
    `dataset`, a dict `state` that stays with the client, `spec`, `seed` and `round`. docs/reference/courses.md has
    these and those for the flat vector."""
    limit_seconds: float = bounded(0.0, least=0)
    """Training that takes longer than this fails for the round, if above 0. It protects against a model that hangs. A
    training that hangs keeps its thread or process until it ends."""
    checkpoint_seconds: float = bounded(300.0, least=0, repr=False, kw_only=True)  # the repr identifies a checkpoint
    """Hosts save a long training every so many seconds, and continue it after a crash; 0: never. The result stays the
    same, so hosts may have different values. `--checkpoint-seconds` replaces it on one host."""
    within_seconds: float = bounded(0.0, least=0)
    """Train on as many batches as the device can process in this many seconds, if above 0: at least one, and at most
    those of `epochs` or `steps`. A simulation takes the speed from [devices]; a host measures its own."""
    optimizer: str = "sgd"
    """`sgd`, or the name of a class in torch.optim, such as `Adam`. Its state lasts for one round."""
    optimizer_parameters: dict[str, bool | int | float | str | tuple[int | float, ...]] = field(default_factory=dict)
    """Keyword parameters for a class of torch.optim, besides `lr` and `weight_decay`: {betas = [0.9, 0.99]}."""
    precision: Literal["float32", "bfloat16"] = "float32"
    """`float32`, or `bfloat16`: mixed precision by torch.autocast, for processors with instructions for it. Weights and
    gradients stay float32; the last bits depend on the processor."""
    tier: Literal["auto", "cohort", "functional", "fused", "plain"] = "auto"
    """The training backend; all give the same results, up to rounding. `cohort`: many clients in one batched
    computation, for linear layers, activations and small convolutions; `fused`: one client at a time, with large
    linear layers updated during the backward pass; `plain`: one client at a time, with an ordinary training loop;
    `functional`: many small models of any kind at once, by torch.func, with last bits that may depend on which clients
    train together; `auto`: the fastest of the first three that is possible."""
    warmup_rounds: int = bounded(0, least=0, repr=False)  # not in the repr, so that stored checkpoints still fit
    """The learning rate rises evenly during so many rounds. The schedule starts after them."""
    neighbours: tuple[int, ...] = field(default=(), repr=False)
    """Graphs: for each layer, the number of neighbours that are drawn for each node, as in [10, 5]. Empty: each step
    uses the client's whole graph, and all its training nodes, whatever the batch size."""

    def __post_init__(self) -> None:
        check_bounds(self, "train")
        few = min(self.neighbours, default=1) < 1
        require(not few, f"train.neighbours is {list(self.neighbours)}; every number must be at least 1")
        free = self.follow > 0 and self.proximal == 0
        require(not free, f"train.follow is {self.follow}, but train.proximal is 0; set both or neither")
        mindful = self.follow > 0 and (self.optimizer != "sgd" or self.momentum > 0)
        require(not mindful, "train.follow needs plain SGD; leave out train.optimizer and train.momentum")
        aimless = self.sam_adaptive and self.sam_rho == 0
        require(not aimless, "train.sam_adaptive is set, but train.sam_rho is 0; set a radius, such as 0.5")
        foreign = self.optimizer != "sgd" and self.momentum > 0
        require(not foreign, "train.momentum is for sgd only; use train.optimizer_parameters for other optimizers")
        forced = bool(self.function) and self.tier != "auto"
        require(not forced, f"train.tier is {self.tier}, but train.function replaces all tiers; leave one of them out")
        unused = self.optimizer == "sgd" and bool(self.optimizer_parameters)
        require(
            not unused, "train.optimizer_parameters do not apply to sgd; set train.optimizer to a class of torch.optim"
        )

    def rate(self, round: int) -> float:
        """The learning rate of a round, counted from 0."""
        if round < self.warmup_rounds:
            return self.lr * (round + 1) / (self.warmup_rounds + 1)
        round -= self.warmup_rounds
        match self.schedule:
            case "step":
                return self.lr * math.pow(self.schedule_factor, round // self.schedule_rounds)
            case "cosine":
                progress = min(round / self.schedule_rounds, 1.0)
                wave = (1 + math.cos(math.pi * progress)) / 2
                return self.lr * (self.schedule_factor + (1 - self.schedule_factor) * wave)
            case _:
                return self.lr

    def at(self, round: int) -> TrainSpec:
        """The settings of one round, counted from 0: `lr` is its learning rate, and no schedule is left to apply.

        >>> TrainSpec(lr=1.0, warmup_rounds=3).at(0).lr
        0.25
        """
        return replace(self, lr=self.rate(round), schedule="constant", warmup_rounds=0)


@dataclass(frozen=True, slots=True)
class MetricsSpec:
    """The table [metrics] of a course file: metrics besides loss and accuracy, and summaries over the clients."""

    own: tuple[str, ...] = ()
    """More metrics. For classes: `f1`, `precision`, `recall`, `auc` and `calibration`, the expected calibration error.
    With two classes, the first four are those of the second class; with more, they are the mean over all classes. For
    numbers: `rmse` and `mae`. For ratings also `hit_rate_10` and `ndcg_10`, with any number: whether an item that the
    user likes is among the first ten, and how far up. For links, `hit_rate_K` ranks the relations.
    For language models: `perplexity`, and with instructions
    `exact_match`, `rouge_1`, `rouge_2`, `rouge_l` and `multiple_choice`.
    Or your own, `package.module:function` or `./file.py:function`:
    it gets the outputs and the targets of all examples of an evaluation, returns a number, and is reported under the
    function's name; see docs/how-to/metrics.md."""
    clients: tuple[str, ...] = ()
    """Summaries of each metric over the clients, if clients or nodes evaluate: `mean`, not weighted by examples;
    `groups`, the mean of each group; `fairness`, the spread: standard deviation, minimum, maximum, deciles, means of
    the lowest and highest tenth, entropy, cosine; `each`, the values of every client, in the run's file
    clients.jsonl."""
    groups: dict[str, tuple[int, ...]] = field(default_factory=dict)
    """The groups for `groups`: the seats of each, by name."""
    pooled: bool = False
    """With partition.scheme `own`: at the end of a run, the sites add up how well the model does on their held-out
    rows, in a masked sum if there are at least three. Clients that evaluate rounds use these rows too."""

    def __post_init__(self) -> None:
        for form in self.clients:
            choose("metrics.clients", form, ("mean", "groups", "fairness", "each"))
        named = "groups" not in self.clients or bool(self.groups)
        require(named, "metrics.clients has 'groups', but metrics.groups is empty; set it, as in {north = [1, 2]}")
        names = ["accuracy", "loss", *map(metric_name, self.own)]
        for path in self.own:
            from p2pfl.learn.metrics.definitions import metrics_for  # noqa: PLC0415 - commands start without numpy

            require(path not in ("accuracy", "loss"), f"metrics.own {path!r} is always measured; leave it out")
            built_in = (*metrics_for("classes", "labels", "numbers"), *OF_TOKENS, "hit_rate_10", "ndcg_10", "probe")
            numbered = RANKING.fullmatch(path) or PROBE.fullmatch(path)
            if ":" not in path and not numbered and path not in built_in:
                raise ConfigError(
                    f"{unknown('metrics.own', path, built_in)} (for one of your own, write ./file.py:function)"
                )
            once = names.count(metric_name(path)) == 1
            require(once, f"metrics.own has a second metric named {metric_name(path)!r}; rename or remove one")

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the metrics that an evaluation gives. Regressions always have `rmse`."""
        return tuple(dict.fromkeys(("accuracy", "loss", "rmse", *map(metric_name, self.own))))


def metric_name(path: str) -> str:
    """The name under which one of the user's own metrics is reported.

    >>> metric_name("./my_metrics.py:f1")
    'f1'
    """
    return path.rpartition(":")[2]


@dataclass(frozen=True, slots=True)
class Tier:
    """A training backend, and the reason why no faster one is possible; empty for the fastest."""

    name: str
    reason: str

    def __str__(self) -> str:
        return f"{self.name} ({self.reason})" if self.reason else self.name
