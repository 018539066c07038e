"""Decides what may leave a script that trains with `RecordNoise`, in a group or in a course.

A model leaves only after its steps are charged. A training that voids the epsilon stops at the gate. A value beside
the model may be public, so it gets one note. A policy that demands noise refuses both.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from p2pfl.errors import ConfigError, JournalError, PolicyError, PrivacySpent, require
from p2pfl.journal.disk import Folder
from p2pfl.privacy.gate import Gate
from p2pfl.privacy.plain_opacus import PlainOpacus
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.spec import NO_GUARANTEE, UNCOVERED, WEAK_EPSILON
from p2pfl.text import joined

if TYPE_CHECKING:
    from p2pfl.privacy.record_budget import RecordBudget

__all__ = ["ONE_PROCESS", "NoisyTraining", "RecordGuard", "checked_noise"]

ONE_PROCESS = "RecordNoise cannot count the steps of several ranks; train in one process at this site"
_PLAIN_UPDATES = "updates without RecordNoise"
_NO_METRICS = "keep such numbers at this site; it has the global model, and can measure that by itself"
_ONLY_STEPS = (
    "make one RecordNoise before the loop, let only its optimizer learn, and step on each batch, even if empty"
)
_OF_TRAINING = ("parameters", "personal", "training")  # the kinds of findings after which the model has no epsilon


@runtime_checkable
class NoisyTraining(Protocol):
    """The part of `RecordNoise` that needs no torch here. That class describes each member."""

    budget: RecordBudget
    rows: int
    steps: int

    def trains(self, leaf: Any) -> bool: ...

    def begin_loop(self, shared: Iterable[Any]) -> None: ...

    def begin_training(self, module: Any) -> None: ...

    def other_training(self) -> str: ...


def checked_noise(noise: object) -> NoisyTraining | None:
    """The argument `noise`. Raises ConfigError."""
    if noise is None or isinstance(noise, NoisyTraining):
        return noise
    raise ConfigError(f"noise is a {type(noise).__name__}; pass p2pfl.RecordNoise(optimizer, loader, epsilon=...)")


class RecordGuard:
    """Decides what one script may send in one run."""

    def __init__(
        self, policy: Policy, gate: Gate, note: Callable[[str], object], warn: Callable[[str], object]
    ) -> None:
        """`note` and `warn`: get sentences for the user."""
        self.noise: NoisyTraining | None = None
        self._policy = policy
        self._gate = gate
        self._note = note
        self._warn = warn
        self._opacus = PlainOpacus(gate, partial(self._say, "opacus"))
        self._told: set[str] = set()  # the kinds of sentences
        self._earlier_values = ""  # the words for some that have left before there was noise
        self._steps_sent = 0  # `noise.steps` at the last mean
        self._module: Any = None

    def adopt(
        self, noise: NoisyTraining, run: str, seat: int | None, home: Path | None, *, is_simulated: bool = False
    ) -> None:
        """Guard this training from now on. `seat`: see `RecordBudget.enter_run`. It blocks. Raises UserError."""
        from p2pfl.privacy.ledger import Limit  # noqa: PLC0415 - only noise needs the ledger, and has loaded it

        policy = self._policy
        budget = noise.budget
        require(budget.is_simulated == is_simulated, "make the RecordNoise within the script that is simulated")
        if policy.min_rows is not None and noise.rows < policy.min_rows:
            problem = f"min_rows is {policy.min_rows}, but the loader has {noise.rows} rows"
            raise PolicyError(f"{problem}; bring more rows", ("min_rows",))
        if policy.noise_rule and not policy.example_epsilon_max and budget.limit.epsilon > WEAK_EPSILON:
            raise self._breach(f"epsilon is above {WEAK_EPSILON:g}; lower it")
        self.charge_or_refuse()  # the steps of a former training may be in this model
        if self.noise is not None:
            self.noise.budget.leave_run()
        cap = Limit(policy.example_epsilon_max, policy.epsilon_delta, "example_epsilon_max of the policy")
        budget.enter_run(run, seat, cap if cap.epsilon else None, home)
        self.noise = noise
        self._steps_sent = 0
        if budget.uncovered:
            self._uncovered("training", f"{budget.uncovered}, earlier in this model's training", "begin a new run")

    def check_model(self, shared: Mapping[str, Any], others: Iterable[Any]) -> None:
        """Call it before the first weights leave. `others`: the site's further tensors. Raises PolicyError."""
        if (noise := self.noise) is None:
            self._check_without_noise("this model")
            self._opacus.watch(shared.items())
            return
        noise.begin_loop(shared.values())
        outside = {name: leaf for name, leaf in shared.items() if not noise.trains(leaf)}
        if trained := [name for name, leaf in outside.items() if getattr(leaf, "requires_grad", False)]:
            cure = "freeze it, or give it to that optimizer"
            self._uncovered("parameters", f"{joined(trained)}, which is shared but not in Opacus' optimizer", cure)
        if buffers := [name for name in outside if name not in trained]:
            cure = "put it into local=, or register it with persistent=False"
            self._uncovered("buffers", f"{joined(buffers)}, which is shared without noise", cure)
        shared_ids = set(map(id, shared.values()))
        personal = (each for each in others if getattr(each, "requires_grad", False) and id(each) not in shared_ids)
        if not all(map(noise.trains, personal)):
            what = "a personalized layer outside of Opacus' optimizer, by which a record reaches the others' gradients"
            self._uncovered("personal", what, "freeze it, or give it to that optimizer")

    def note_unwatched(self, what: str) -> None:
        """Call it for a model whose layers, or whose training between two means, cannot be seen. Raises PolicyError."""
        if self.noise is not None:
            cure = "pass the whole module to group.rounds, which does not send frozen parameters"
            self._uncovered("unwatched", f"all that can happen to {what}, such as BatchNorm or another optimizer", cure)

    def begin_training(self, module: Any) -> None:
        """Call it when a round has loaded its weights. `module`: None for a pytree."""
        self._module = module
        if self.noise is not None:
            self.noise.begin_training(module)

    def mark_if_plain(self, home: Path, *, had_noise: bool) -> bool:
        """Note in the run's folder that updates leave without noise, so that a later start claims no epsilon.

        Returns whether this is the first of this start. Raises PolicyError if an earlier start of the run had noise.
        """
        if self.noise is not None or self._earlier_values is _PLAIN_UPDATES:
            return False
        if had_noise:
            cause = "this run has begun with a RecordNoise, and an update without it would void its epsilon"
            self._gate.stop("no_epsilon", cause, "pass noise= again")
        self._check_opacus()  # an update that is stopped must leave no mark
        with suppress(JournalError):  # the round itself reports a broken disk
            Folder(home).store(UNCOVERED, _PLAIN_UPDATES.encode(), durable=False)
        return True

    def weight_of_update(self, round: int, weight: float) -> float:
        """Charge the training. Returns the weight with which it may leave; 0 for none. It blocks.

        Raises PolicyError and JournalError.
        """
        if (noise := self.noise) is None:
            if weight:
                self._check_opacus()
                self._earlier_values = _PLAIN_UPDATES
            return weight
        if what := noise.other_training():
            self._uncovered("training", what, _ONLY_STEPS)
        if not weight:
            return weight
        if weight not in (1, noise.rows):
            what = f"the weight {weight:g}, which is not the public number of rows"
            self._uncovered("weight", what, f"pass {noise.rows}, which is len(loader.dataset)")
        is_idle = noise.steps == self._steps_sent
        self._steps_sent = noise.steps
        may_leave = self.charge(round)
        return weight if may_leave and not (is_idle and noise.budget.refusal) else 0

    def check_values(self, what: str, named: Iterable[tuple[str, Any]] = ()) -> None:
        """Call it before anything but the model leaves, such as a metric. It blocks. Raises UserError."""
        if self.noise is None:
            self._check_without_noise(what)
            if self._opacus.watch(named):
                self._opacus.check()
            self._earlier_values = self._earlier_values or what
            return
        self._uncovered("values", what, _NO_METRICS)
        self.charge_or_refuse()

    def tell_of_start(self) -> None:
        """Say what the user must know of a training that has been adopted."""
        if self.noise is not None and self.noise.budget.is_simulated:
            self._say("simulation", f"{NO_GUARANTEE}; this host's ledger is not charged")
        if self._earlier_values:
            kind = "training" if self._earlier_values is _PLAIN_UPDATES else "values"
            self._uncovered(kind, self._earlier_values, "send nothing from private rows before the noise begins")

    def charge(self, round: int, *, is_forced: bool = False) -> bool:
        """See `RecordBudget.charge`."""
        if self.noise is None:
            return True
        budget = self.noise.budget
        may_leave = budget.charge(round, is_forced=is_forced)
        if budget.refusal:
            self._say("spent", budget.refusal)
        return may_leave

    def charge_or_refuse(self) -> None:
        """Charge for something that cannot leave with a weight of 0. Raises PrivacySpent and JournalError."""
        if self.noise is not None and not self.charge(0):
            raise PrivacySpent(self.noise.budget.refusal)

    def _check_without_noise(self, what: str) -> None:
        if self._policy.noise_rule:
            raise self._breach(
                f"{what} would leave without noise; train with Opacus, pass noise=p2pfl.RecordNoise(...), and send "
                "only the model"
            )

    def _check_opacus(self) -> None:
        if self._module is not None:  # a script may wrap it only within the loop
            self._opacus.watch(self._module.named_parameters())
        self._opacus.check()

    def _breach(self, how: str) -> PolicyError:
        """The error for something that breaks the rule that demands noise."""
        rule = self._policy.noise_rule
        key = rule.partition(" = ")[0]
        return PolicyError(f"the policy has {rule}, but {how}", (key,))

    def _uncovered(self, kind: str, what: str, cure: str) -> None:
        if self._policy.noise_rule:
            raise self._breach(f"the epsilon does not cover {what}; {cure}")
        cause = f"the epsilon does not cover {what}"
        if kind in _OF_TRAINING and self.noise is not None:
            self._gate.stop("no_epsilon", cause, cure)  # first, so that the mended script keeps its epsilon
            self.noise.budget.void(what)
        else:
            self._say(kind, f"{cause}; {cure}")

    def _say(self, kind: str, sentence: str) -> None:
        if kind not in self._told:
            self._told.add(kind)
            tell = self._warn if kind == "spent" else self._note
            tell(sentence)
