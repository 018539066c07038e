"""Saves a training that is under way, so that a process that was killed continues it with the same result.

A checkpoint has everything that the remaining steps depend on: the weights, the state of the optimizer, the random
generators, and the number of steps. It belongs to one training: another model, round, setting or set of examples starts
from the beginning. Checkpoints are in the run folder, next to the committed rounds.
"""

import logging
import math
import random
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, cast

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

from p2pfl.data.dataset import Shard
from p2pfl.errors import JournalError
from p2pfl.journal.disk import Folder
from p2pfl.journal.state import State, dump, parse
from p2pfl.journal.trainings import training_name
from p2pfl.learn.model import Model
from p2pfl.learn.module_state import ModuleState
from p2pfl.learn.params import own_buffers
from p2pfl.learn.seeded import device_generators, set_device_generators
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.batches import Work
from p2pfl.learn.training.optimizers import restore
from p2pfl.learn.training.pulse import Pulse, TrainingBeat
from p2pfl.modules.internals import internal

if TYPE_CHECKING:
    from torch.optim import Optimizer

__all__ = ["Checkpoints", "TrainingProgress"]

log = logging.getLogger("p2pfl.learn")


@dataclass(frozen=True, slots=True)
class Checkpoints:
    """The folder for the checkpoints of trainings, and the time between two of them."""

    folder: str
    seconds: float

    def path(self, work: TrainingArguments) -> Path:
        """The file of a training. It has the same name after a restart."""
        return Path(self.folder) / training_name(work.round, work.seed)


class TrainingArguments(Protocol):
    """The arguments of a training, which determine its result; see `Fit`."""

    @property
    def params(self) -> Tensor: ...
    @property
    def model(self) -> Model: ...
    @property
    def shard(self) -> Shard: ...
    @property
    def spec(self) -> TrainSpec: ...
    @property
    def seed(self) -> int: ...
    @property
    def round(self) -> int: ...
    @property
    def drift(self) -> Tensor | None: ...
    @property
    def memory(self) -> Tensor | None: ...
    @property
    def checkpoints(self) -> Checkpoints | None: ...


class TrainingProgress:
    """The steps that one training has done. Without checkpoints, it only counts and reports them."""

    def __init__(
        self, work: TrainingArguments, tensors: Mapping[str, Tensor], optimizer: Optimizer | None = None
    ) -> None:
        """Continue from the checkpoint of this training, if there is one: this writes to `tensors`.

        `tensors`: everything that a step changes. Call this while the module is in use, see `Model.using`.
        """
        self.steps = 0
        self.losses: list[Tensor] = []
        self.sizes: list[float] = []  # of the batches that have these losses
        self._work = work
        self._tensors = tensors
        self._optimizer = optimizer
        self._plan = work.checkpoints
        self._pulse = Pulse()
        if self._plan is not None:
            self._attributes: Sequence[object] | None = None  # after the first step, which may fill caches
            self._resume(self._plan)
            self._saved_at = time.monotonic()

    def add(self, losses: Iterable[Tensor], sizes: Iterable[float]) -> None:
        """Count a step. Call this when all tensors are up to date."""
        self.losses += losses
        self.sizes += sizes
        self.steps += 1
        if self._pulse.is_due():  # in a cohort, others may have more steps than the client of `_work`
            self._pulse.report(TrainingBeat(self._work.round, "step", self.steps, max(self.steps, _steps(self._work))))
        if self._plan is None:
            return
        if self._attributes is None:
            self._attributes = _attributes(self._work.model.module)
        elif time.monotonic() - self._saved_at >= self._plan.seconds:
            self._save(self._plan)
            self._saved_at = time.monotonic()

    def _save(self, plan: Checkpoints) -> None:
        module = self._work.model.module
        if _attributes(module) != self._attributes or ModuleState(module).draws:
            log.warning(
                "this training cannot be continued after a crash, because %s keeps a state in its attributes; "
                "register it as a buffer",
                type(module).__name__,
            )
            self._plan = None
            return
        try:
            path = plan.path(self._work)
            Folder(path.parent).store(path.name, *dump(self._state(), _identity(self._work, self._tensors)))
        except JournalError as error:
            log.warning("this training would begin again after a crash: %s", error)

    def _state(self) -> State:
        slots = self._slots()
        plain = {name: value for name, value in slots.items() if not isinstance(value, Tensor)}
        arrays = {**self._tensors, **{name: value for name, value in slots.items() if name not in plain}}
        arrays |= _buffers(self._work.model.module)
        arrays["sizes"] = torch.tensor(self.sizes)
        if self.losses:
            arrays["losses"] = torch.stack(self.losses)
        if self._work.model.may_draw:
            arrays |= _generators()
            plain["generators"] = msgspec.json.encode(_python_generators()).decode()
        return {
            "steps": self.steps,
            **plain,
            **{name: array.detach().cpu() for name, array in arrays.items()},
        }

    def _slots(self) -> dict[str, Any]:
        """The optimizer's state variables: tensors and numbers, by parameter and name."""
        if self._optimizer is None:
            return {}
        states = [self._optimizer.state.get(weight, {}) for weight in self._optimizer.param_groups[0]["params"]]
        return {
            f"slot/{at}/{name}": value.to_dense() if isinstance(value, Tensor) else value  # a momentum may be sparse
            for at, slots in enumerate(states)
            for name, value in slots.items()
            if value is not None
        }

    def _resume(self, plan: Checkpoints) -> None:
        try:
            path = plan.path(self._work)
            content = Folder(path.parent).read(path.name)
            if content is None:
                return
            found, identity = parse(content)
        except JournalError as error:
            log.warning("this training begins again, because its checkpoint is damaged: %s", error)
            return
        if identity != _identity(self._work, self._tensors):
            return
        state = cast("Mapping[str, Any]", found)  # the types are those of `_state`
        with torch.no_grad():
            for name, tensor in {**self._tensors, **_buffers(self._work.model.module)}.items():
                tensor.copy_(state[name])
        for name, value in state.items():
            if self._optimizer is not None and name.startswith("slot/"):
                _, at, slot = name.split("/", 2)
                weight = self._optimizer.param_groups[0]["params"][int(at)]
                restore(self._optimizer, weight, slot, value)
        if "generators" in state:
            _draw_on(state)
        self.steps, self.sizes = int(state["steps"]), state["sizes"].tolist()
        device = next(iter(self._tensors.values())).device
        self.losses = [*state["losses"].to(device).unbind()] if "losses" in state else []
        log.info("training of round %d continues after %d steps", self._work.round + 1, self.steps)


def _steps(work: TrainingArguments) -> int:
    """The number of steps of a whole training. A step never has batches of two passes."""
    spec = work.spec
    plan = Work.of(len(work.shard), spec, work.model.least)
    passes, rest = divmod(plan.steps, max(1, plan.per_pass))
    return spec.repeat * (passes * math.ceil(plan.per_pass / spec.accumulate) + math.ceil(rest / spec.accumulate))


def _buffers(module: nn.Module) -> dict[str, Tensor]:
    """The buffers that are not part of the vector, such as the number of batches that a normalisation has seen."""
    return {f"buffer/{at}": buffer for at, buffer in enumerate(own_buffers(module))}


def _identity(work: TrainingArguments, tensors: Iterable[str]) -> str:
    """A digest of what determines the result of a training. The examples are identified by their rows.

    The names of the tensors differ between the backends, which cannot continue each other's trainings.
    """
    shard = work.shard
    whole = blake2b(digest_size=16, person=b"p2pfl-training")
    whole.update(repr((work.seed, work.round, work.spec, work.model.layout.digest, shard.shift, [*tensors])).encode())
    for vector in (work.params, work.drift, work.memory, shard.indices):
        whole.update(b"-" if vector is None else len(vector).to_bytes(8, "little"))
        if vector is not None:
            whole.update(vector.detach().cpu().contiguous().view(torch.uint8).numpy().data)
    return whole.hexdigest()


def _generators() -> dict[str, Tensor]:
    """The states of torch's default generators, for the processor and for the accelerators in use."""
    devices = {f"generator/{device}": state for device, state in device_generators().items()}
    return {"generator": torch.random.get_rng_state(), **devices}


def _python_generators() -> object:
    """The states of the default generators of Python and numpy, for JSON."""
    kind, key, *rest = np.random.get_state(legacy=True)
    return random.getstate(), (kind, np.asarray(key).tolist(), *rest)


def _draw_on(state: Mapping[str, Any]) -> None:
    """Restore all default generators from a checkpoint."""
    (version, words, following), legacy = msgspec.json.decode(state["generators"])
    random.setstate((version, tuple(words), following))
    np.random.set_state(tuple(legacy))
    torch.random.set_rng_state(state["generator"])
    saved = {name.removeprefix("generator/"): one for name, one in state.items() if name.startswith("generator/")}
    # Older checkpoints have only the numbers of CUDA's devices.
    set_device_generators({f"cuda:{name}" if name.isdigit() else name: one for name, one in saved.items()})


def _attributes(module: nn.Module) -> Sequence[object]:
    """A value that changes when a forward pass stores something in an attribute of a layer."""
    known = {id(tensor) for tensor in (*module.parameters(), *module.buffers())}
    usual = {*vars(nn.Module()), "forward"}  # fused.py replaces `forward` for some time

    def value_of(value: object) -> object:
        match value:
            case Tensor():
                return id(value), 0 if id(value) in known else internal(value, "_version")
            case list() | tuple() | deque():
                return [value_of(one) for one in value]
            case dict():
                return [(name, value_of(one)) for name, one in value.items()]
            case None | bool() | int() | float() | str():
                return value
        return id(value)

    own = [(name, value) for layer in module.modules() for name, value in vars(layer).items() if name not in usual]
    return [*known, *((name, value_of(value)) for name, value in own)]
