"""`p2pfl.RecordNoise`: record-level differential privacy (DP-SGD) in a script. Opacus clips, and p2pfl does the rest.

M. Abadi and others: "Deep Learning with Differential Privacy", CCS 2016, https://arxiv.org/abs/1607.00133. Each site
adds all of its noise, so it trusts nobody. Noise that is split among sites is unsound with several local steps.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from numbers import Real
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Sampler

from p2pfl.errors import ConfigError, needs_package, require
from p2pfl.learn.noise.clipping import add_noise
from p2pfl.learn.seeded import SecretSeed, seed_generators
from p2pfl.privacy.host_ledgers import USUAL_DATA, HostLedgers, usual_folder
from p2pfl.privacy.ledger import Limit
from p2pfl.privacy.noise import Secret, Source, uniform
from p2pfl.privacy.record_budget import RecordBudget
from p2pfl.privacy.record_guard import ONE_PROCESS
from p2pfl.privacy.spec import DELTA
from p2pfl.script.backend.models import memory_of
from p2pfl.script.places.job import job_host
from p2pfl.script.places.simulated import simulated_host

__all__ = ["RecordNoise"]

_OTHER_CHANGE = "a change of the parameters outside of the step of Opacus' optimizer"
_NO_SCALER = "a GradScaler follows the raw gradients, which no epsilon covers; use autocast with bfloat16 and no scaler"


class _BudgetSpent(Exception):
    """Leaves Opacus' step before it changes the model."""


class RecordNoise:
    """Record-level differential privacy (DP-SGD) against all other sites, through restarts and further runs.

        model, optimizer, loader = PrivacyEngine().make_private_with_epsilon(...)
        noise = p2pfl.RecordNoise(optimizer, loader, epsilon=3)
        with p2pfl.Group(noise=noise) as group:
            for round in group.rounds(model, 50):
                train(model, optimizer, noise.loader)
                round.average(weight=len(data))

    It changes the optimizer and the loader in place. They then draw noise and batches from a secret source, and each
    batch seeds the default generators from it. The steps are charged to the host's ledger before the model leaves.
    The number of rows counts as public.
    """

    def __init__(
        self,
        optimizer: Any,
        loader: DataLoader[Any],
        epsilon: float,
        delta: float = DELTA,
        *,
        privacy_data: str = USUAL_DATA,
        privacy_ledgers: str | Path | None = None,
    ) -> None:
        """`optimizer` and `loader`: those that Opacus has returned. `epsilon` and `delta`: the limit for all runs on
        these data. At the limit, the optimizer makes no more steps.

        `privacy_data`: the name of the data, each of which has its own ledger. `privacy_ledgers`: their folder; by
        default that of courses. A simulation uses neither, and a job has those of its site.

        Raises ConfigError for a training whose steps cannot be counted. `optimizer.step` raises it too, if the step is
        not made on exactly one new batch of the loader.
        """
        is_limit = isinstance(epsilon, Real) and 0 < epsilon < math.inf
        require(is_limit, f"epsilon is {epsilon!r:.60}; it must be a number above 0, such as 3")
        require(isinstance(delta, Real) and 0 < delta < 1, f"delta is {delta!r:.60}; it must be between 0 and 1")
        _check_opacus(optimizer, loader)
        ledgers = HostLedgers(usual_folder() if privacy_ledgers is None else Path(privacy_ledgers), privacy_data)
        self._source: Source = Secret()
        if (host := simulated_host()) is not None:
            folder, self._source = host.noise_home()
            ledgers = HostLedgers(folder, privacy_data)
        elif (job := job_host()) is not None:
            is_own = privacy_data != USUAL_DATA or privacy_ledgers is not None
            cure = "but a job has the ledger of site.toml; leave that out"
            require(not is_own or ledgers == job.ledgers, f"RecordNoise has privacy_data or privacy_ledgers, {cure}")
            ledgers = job.ledgers
        limit = Limit(float(epsilon), float(delta), "epsilon of RecordNoise")
        self.budget = RecordBudget(limit, ledgers, is_simulated=host is not None)
        self.loader = loader
        """The loader, whose batches are now secret Poisson samples."""
        self.rows: int = len(loader.dataset)  # type: ignore[arg-type]  # Opacus takes only data sets with a length
        self.steps = 0
        self._optimizer = optimizer
        self._batches = _SecretBatches(self._source, self.rows, loader.sample_rate, len(loader))  # type: ignore[attr-defined]  # of DPDataLoader
        self._examples = 0  # in the present step, which may come in pieces
        self._bound = 0.0  # the largest by which these were clipped
        self._is_stepping = False
        self._shared: set[int] = set()  # the ids of the tensors that the loop sends
        self._watched: list[Tensor] = []  # the parameters that only a step may change now
        self._personal: list[Tensor] = []  # those that no mean replaces
        self._norms = torch.zeros(0)  # of the watched ones, as the last round or step has left them
        self._is_changed: Tensor | bool = False  # read once in a round, since that waits for the device
        self._batch_norms: list[nn.Module] = []
        self._other_training = ""
        self._take_over(optimizer, loader)

    def _take_over(self, optimizer: Any, loader: DataLoader[Any]) -> None:
        vars(loader)["batch_sampler"] = self._batches  # a loader refuses the assignment
        loader.generator = None  # it would seed the workers
        vars(loader)["_iterator"] = None  # persistent workers have the old sampler's batches
        self._opacus_pre_step = optimizer.pre_step
        optimizer.pre_step = self._pre_step
        optimizer.add_noise = self._add_noise
        optimizer._step_supports_amp_scaling = True  # a scaler then skips no step, and shows itself by `found_inf`
        optimizer.original_optimizer.register_step_post_hook(self._after_step)
        # A checkpoint brings the momentum of these steps back after a kill.
        optimizer.original_optimizer.register_state_dict_pre_hook(lambda _: self.budget.charge(0, is_forced=True))

    @property
    def spent(self) -> float:
        """The epsilon of these data at `delta`: of all earlier runs, and of all steps so far.

        It is infinite once a loop has seen a training that no epsilon covers.
        """
        return self.budget.epsilon

    def __repr__(self) -> str:
        return f"<RecordNoise at epsilon {self.spent:.3g} of {self.budget.limit.epsilon:g}>"

    # -- a step ------------------------------------------------------------------------------------------------------

    def _pre_step(self, closure: object = None) -> bool:
        """Opacus calls it for each piece of a batch. Returns whether the step is to be made."""
        optimizer = self._optimizer
        require(not hasattr(optimizer, "found_inf"), _NO_SCALER)
        if self.budget.refusal or not optimizer.params:
            return False
        self._look_for_other_training()
        if any(map(_mixes_records, self._batch_norms)):
            self._other_training = "a BatchNorm layer that mixes the records of a batch"
        self._examples += len(optimizer.grad_samples[0])
        for weight in optimizer.params:
            weight.grad_sample = _clippable(weight.grad_sample, weight.dtype)
        self._bound = max(self._bound, _clipping_bound(optimizer))
        try:
            self._is_stepping = self._opacus_pre_step(closure)
        except _BudgetSpent:
            return False
        return bool(self._is_stepping)

    def _add_noise(self) -> None:
        optimizer = self._optimizer
        examples, self._examples = self._examples, 0
        bound, self._bound = self._bound, 0.0
        self._batches.use(examples)
        is_precise = all(weight.element_size() >= 4 for weight in optimizer.params)
        require(is_precise, "a sum in 16 bits can exceed the clipping bound; keep the trained parameters in float32")
        multiplier = float(optimizer.noise_multiplier)
        require(0 < multiplier < math.inf, f"noise_multiplier is {multiplier:g}; it must be above 0")
        if not self.budget.take_step(self._batches.rate, multiplier):
            raise _BudgetSpent
        self.steps += 1
        weights = optimizer.params
        device = weights[0].device
        sizes = [weight.numel() for weight in weights]
        totals = torch.cat([weight.summed_grad.flatten().to(device) for weight in weights]).cpu()  # one wait for all
        for total in torch.split(totals, sizes):
            add_noise(self._source, total, multiplier * bound)
        for weight, total in zip(weights, torch.split(totals.to(device), sizes), strict=True):
            weight.grad = total.view_as(weight).to(weight, copy=True)
            weight.summed_grad = None  # without zero_grad, the next step would add this batch again

    def _after_step(self, *_: object) -> None:
        """The wrapped optimizer can also be stepped by itself, on gradients without noise."""
        if self._is_stepping:
            self._norms = _norms(self._watched)
        else:
            self._other_training = _OTHER_CHANGE
        self._is_stepping = False

    # -- for RecordGuard ---------------------------------------------------------------------------------------------

    def trains(self, leaf: Any) -> bool:
        """Whether this is a parameter of the optimizer, or its entry in a state dict."""
        return isinstance(leaf, Tensor) and memory_of(leaf) in map(memory_of, self._optimizer.params)

    def begin_loop(self, shared: Iterable[Any]) -> None:
        """Watch nothing until the loop has loaded its first weights, and restored the local state."""
        self._shared = set(map(id, shared))
        self._watched = self._personal = []

    def begin_training(self, module: nn.Module | None) -> None:
        """From now on, only steps with noise may change the parameters."""
        groups = self._optimizer.param_groups
        weights = [each for group in groups for each in group["params"] if hasattr(each, "summed_grad")]
        self._personal = [] if module is None else [each for each in weights if id(each) not in self._shared]
        layers = () if module is None else module.modules()
        self._batch_norms = [layer for layer in layers if isinstance(layer, nn.modules.batchnorm._BatchNorm)]
        self._watch(weights)

    def other_training(self) -> str:
        """The words for a way in which the model has learnt without noise; empty if none was seen. It ends a round."""
        self._watch(self._personal)  # until the next weights are loaded
        draws_ahead = self.loader.num_workers > 0
        if self._batches.has_skipped or (self._batches.has_rest and not (draws_ahead or self.budget.refusal)):
            self._other_training = "a batch that got no step, by which a record can decide the number of steps"
        return _OTHER_CHANGE if self._is_changed else self._other_training

    def _watch(self, weights: list[Tensor]) -> None:
        self._look_for_other_training()
        self._is_changed = bool(self._is_changed)
        self._watched = weights
        self._norms = _norms(weights)

    def _look_for_other_training(self) -> None:
        if self._watched:
            self._is_changed = (_norms(self._watched).to(self._norms) != self._norms).any() | self._is_changed


@dataclass(eq=False)
class _LoaderPass:
    waiting: list[int]  # the sizes of the batches that have had no step; a loader may draw ahead
    has_step: bool = False  # a pass without any only reads the rows
    is_drawn: bool = False  # to its end, so not left by `break`


class _SecretBatches(Sampler[list[int]]):
    """Poisson samples. Only a secret sample that is used once gives the epsilon of its rate."""

    def __init__(self, source: Source, rows: int, rate: float, count: int) -> None:
        self.rate = rate
        self._source = source
        self._rows = rows
        self._count = count
        self._passes: list[_LoaderPass] = []  # the one that has drawn last comes first
        self.has_skipped = False

    @property
    def has_rest(self) -> bool:
        """Whether a whole pass of training has left batches without a step."""
        return any(each.waiting and each.has_step and each.is_drawn for each in self._passes)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[list[int]]:
        self._reseed()  # at once, since the loader now draws the seeds of its workers
        return self._batches()

    def _batches(self) -> Iterator[list[int]]:
        own = _LoaderPass([])
        for _ in range(self._count):
            batch: list[int] = (uniform(self._source, self._rows) < self.rate).nonzero()[0].tolist()
            own.waiting.append(len(batch))
            self._passes = [own, *(each for each in self._passes if each.waiting and each is not own)]
            self._reseed()
            yield batch
        own.is_drawn = True

    def _reseed(self) -> None:
        """With known dropout or augmentation, one record would change the gradients of all that follow it."""
        seed_generators(SecretSeed(int.from_bytes(self._source.draw(8)) >> 1))

    def use(self, examples: int) -> None:
        """Raise ConfigError unless a batch of this size is waiting for its step."""
        for each in self._passes:
            if examples in each.waiting:
                self.has_skipped |= each.waiting[0] != examples
                each.has_step = True
                each.waiting.remove(examples)
                return
        raise ConfigError(
            "this step is not made on exactly one new batch of noise.loader, so its epsilon is unknown; make one step "
            "for each batch, with one example for each row, and divide a large one with Opacus' BatchMemoryManager",
        )


def _check_opacus(optimizer: Any, loader: object) -> None:
    """Raises ConfigError and MissingPackage.

    With ghost clipping, the criterion clips, and the optimizer cannot tell whether it has. It does not for a loss of
    the shape (batch, 1), or after a further `backward`.
    """
    with needs_package("RecordNoise", "opacus>=1.5.4"):
        from opacus.data_loader import DPDataLoader  # noqa: PLC0415 - an optional package
        from opacus.optimizers import DPOptimizer, DPPerLayerOptimizer  # noqa: PLC0415
    kind = type(optimizer)
    if not isinstance(optimizer, DPOptimizer):
        raise ConfigError(f"optimizer is a {kind.__name__}; pass the one that Opacus' make_private has returned")
    require(not hasattr(optimizer, "world_size"), ONE_PROCESS)
    require(
        kind in (DPOptimizer, DPPerLayerOptimizer),
        f"the clipping of a {kind.__name__} cannot be checked; use flat or per-layer clipping without ghost mode, and "
        "save memory with Opacus' BatchMemoryManager",
    )
    require("add_noise" not in vars(optimizer), "optimizer has a RecordNoise already; use that one for all rounds")
    require(bool(optimizer.params), "optimizer has no trainable parameter; call requires_grad_() on those to train")
    is_sampled = isinstance(loader, DPDataLoader) and not loader.distributed
    require(is_sampled, "loader draws no Poisson samples; pass the one that Opacus has returned with poisson_sampling")


def _norms(weights: list[Tensor]) -> Tensor:
    """They also show a change through `.data`, which a tensor's version does not."""
    norms = [torch.linalg.vector_norm(each.detach()).to(weights[0].device) for each in weights]
    return torch.stack(norms).nan_to_num() if norms else torch.zeros(0)


def _clippable(gradients: Any, dtype: torch.dtype) -> Any:
    """One record's NaN would pass the clipping and the noise, and a norm in 16 bits can be too low."""
    if isinstance(gradients, list):
        return [_clippable(each, dtype) for each in gradients]
    return gradients.to(dtype).contiguous().nan_to_num_(0, 0, 0)


def _clipping_bound(optimizer: Any) -> float:
    """The most that one record adds. A scheduler changes only `max_grad_norm`, which per-layer clipping ignores."""
    return math.hypot(*getattr(optimizer, "max_grad_norms", [optimizer.max_grad_norm]))


def _mixes_records(layer: nn.Module) -> bool:
    """Whether a BatchNorm layer uses the statistics of its batch."""
    return layer.training or layer.running_mean is None
