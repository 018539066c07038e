"""The learner of a seat in the course of a script. What an algorithm asks of it is applied, or refused.

A script with a `Group` never sees the table [train]. It trains once for each update, in its own way, and tells only its
weight. Hooks on its optimizer can add a term to each gradient, set the momentum of SGD, and measure the steps.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from functools import partial
from typing import Any, NoReturn, Self, cast

from torch import Tensor

from p2pfl.compute.job import Job
from p2pfl.data.dataset import Shard
from p2pfl.errors import ConfigError
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.tasks.task import Task
from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.script_hooks import ScriptHooks

__all__ = ["ScriptLearner"]


_SCRIPT_CHOOSES = ("epochs", "steps", "batch_size", "lr", "momentum", "weight_decay")
"""The numbers of [train] whose defaults would say something false about a script."""
_APPLIED = ("proximal", "momentum")
"""The settings of [train] that hooks on the script's optimizer carry out."""
_OWN_MODEL = "or let p2pfl train, in a course that names your model (docs/how-to/models.md)"


class _NotGiven(float):
    """A number that the script has not given. It can be passed on as NaN, but any use of it is refused."""

    refuse: Callable[[], NoReturn]

    @classmethod
    def refusing(cls, refuse: Callable[[], NoReturn]) -> Any:
        number = cls(math.nan)
        number.refuse = refuse
        return number

    def _use(self, *others: object) -> NoReturn:
        self.refuse()

    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __pow__ = __rpow__ = _use
    __truediv__ = __rtruediv__ = __floordiv__ = __rfloordiv__ = __mod__ = __rmod__ = __neg__ = __abs__ = _use
    __lt__ = __le__ = __gt__ = __ge__ = __eq__ = __ne__ = _use
    __bool__ = __int__ = __index__ = __float__ = __round__ = _use
    __hash__ = float.__hash__


@dataclass(frozen=True, slots=True, eq=False)
class _RowsNotGiven:
    """Stands in for the examples, which only the script has."""

    _refuse: Callable[[], NoReturn]

    def __len__(self) -> NoReturn:
        self._refuse()

    def __bool__(self) -> bool:
        return True

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        self._refuse()


@dataclass(frozen=True, slots=True, eq=False)
class _ScriptSpec(TrainSpec):
    """The table [train] as an algorithm gets it from a script."""

    measured_rate: Callable[[], float] = field(kw_only=True, repr=False)

    def __post_init__(self) -> None:
        """The checks would read numbers that are not given. `ScriptLearner.fit` checks those that are applied."""

    def rate(self, round: int) -> float:
        return self.measured_rate()


@dataclass(frozen=True, slots=True, eq=False)
class ScriptLearner(Learner):
    """Hands the trainings that a script can make to the seat's plain learner, and refuses all other work."""

    plain: Learner = field(kw_only=True)
    script: ScriptHooks = field(kw_only=True)
    turns: list[None] | None = field(default=None, kw_only=True)
    """One entry for each training that is still allowed; see `allowing`. None: any number."""

    @classmethod
    def of(cls, plain: Learner, script: ScriptHooks) -> ScriptLearner:
        """The learner that the algorithm gets in place of a plain one."""
        parts = {each.name: getattr(plain, each.name) for each in fields(plain) if each.init}
        unknown = {name: _not_given(script, f"train.{name}", _why_unknown(name)) for name in _SCRIPT_CHOOSES}
        parts["train"] = _ScriptSpec(**unknown, measured_rate=partial(_measured_rate, plain, script))
        if plain.shard is not None:
            only_weight = "a script tells only its weight; use `num_examples` of the training's result"
            parts["shard"] = _RowsNotGiven(partial(_refuse, script, f"reads the site's examples, but {only_weight}"))
        return cls(**parts, plain=plain, script=script)

    @property
    def is_script(self) -> bool:
        return True

    def allowing(self, trainings: int) -> Self:
        return replace(self, turns=[None] * trainings)

    async def fit(
        self,
        params: Tensor,
        round: int,
        *,
        drift: Tensor | None = None,
        train: TrainSpec | None = None,
        use: str = "fit",
        memory: Tensor | None = None,
        task: Task | None = None,
    ) -> FitResult:
        """See `Learner.fit`. Raises ConfigError, and ends the script with it, if the script cannot train so."""
        self._take_turn()
        self._check_parts(memory, task)
        spec = self._applied(train or self.train)
        if (drift is not None or spec.proximal or spec.momentum) and self.script.why_no_hooks:
            _refuse(self.script, f"changes the steps of the optimizer, {self.script.why_no_hooks}")
        plain = replace(self.plain, compute=self.compute, salt=self.salt)
        found = await plain.fit(params, round, drift=drift, train=spec, use=use)
        no_loss = f"which a script does not tell; use another algorithm, {_OWN_MODEL}"
        found = replace(found, loss=_not_given(self.script, "the loss of the training", no_loss))
        if self.by_step_length or not found.num_examples:  # a script with the weight 0 has made no step that counts
            return found
        return replace(found, steps=self._measured_steps())

    def _take_turn(self) -> None:
        if self.turns is None:
            return
        if not self.turns:
            shared = "which would share the script's optimizer and its curve with the first"
            _refuse(self.script, f"asks for a second training, {shared}; use another algorithm, {_OWN_MODEL}")
        self.turns.pop()

    def _check_parts(self, memory: Tensor | None, task: Task | None) -> None:
        if memory is not None:
            cure = "leave out `memory`, and build the optimizer before the script's loop"
            _refuse(self.script, f"keeps the state of the optimizer, which belongs to the script; {cure}")
        has_own_rows = self.shard is None or isinstance(cast("object", self.shard), _RowsNotGiven)
        if task is not None or self.model is not self.plain.model or not has_own_rows:
            changes = "changes the loss, the model or the examples, which only the script has"
            _refuse(self.script, f"{changes}; use another algorithm, {_OWN_MODEL}")

    def _applied(self, asked: TrainSpec) -> TrainSpec:
        """The plain learner's settings, with those that the algorithm has changed."""
        changes = {}
        for name in (each.name for each in fields(TrainSpec)):
            value = getattr(asked, name)
            if isinstance(value, _NotGiven) or _is_same(value, getattr(self.train, name)):
                continue
            if name not in _APPLIED:
                cure = f"set it in the script and not in the algorithm, {_OWN_MODEL}"
                _refuse(self.script, f"sets train.{name}, which a script never sees; {cure}")
            changes[name] = value
        return replace(self.plain.train, **changes)

    def _measured_steps(self) -> Any:
        watched = self.script.watched
        if watched.steps or not watched.why_no_rate:  # only an empty update has a rate without a step
            return watched.steps
        unseen = "but has seen none; update the model with a class of torch.optim"
        return _not_given(self.script, "the number of steps", self.script.why_no_hooks or unseen)

    async def figures(self, params: Tensor, shard: Shard) -> dict[str, float]:
        """A script pools its metrics itself."""
        return {}

    async def evaluate(self, params: Tensor, shard: Shard, *, own: bool = True) -> NoReturn:
        _refuse(self.script, f"measures a loss, which only the script can; use another algorithm, {_OWN_MODEL}")

    async def _run[ResultT](self, job: Job[ResultT], what: str) -> NoReturn:
        _refuse(self.script, f"runs the model, which only the script can; use another algorithm, {_OWN_MODEL}")


def _is_same(value: object, usual: object) -> bool:
    return not isinstance(usual, _NotGiven) and value == usual


def _why_unknown(name: str) -> str:
    if name == "lr":
        return "which a script does not tell; after a training, learner.train.rate(round) has the rate of its steps"
    return f"which a script does not tell; use `steps` of the training's result, {_OWN_MODEL}"


def _measured_rate(plain: Learner, script: ScriptHooks) -> float:
    """The rate whose product with the steps of the last training is the way that a gradient of 1 has moved a weight."""
    if plain.by_step_length:  # the steps are then measured in this unit, whatever the script's rate and momentum
        return plain.train.lr
    watched = script.watched
    if watched.why_no_rate:
        _refuse(script, f"calculates with the learning rate, {script.why_no_hooks or watched.why_no_rate}")
    return watched.rate


def _not_given(script: ScriptHooks, number: str, why: str) -> Any:
    return _NotGiven.refusing(partial(_refuse, script, f"calculates with {number}, {why}"))


def _refuse(script: ScriptHooks, deed: str) -> NoReturn:
    """The script is told directly, since a course goes on without an update whose training has raised."""
    error = ConfigError(f"the algorithm of course.name {deed}")
    script.refuse(error)
    raise error
