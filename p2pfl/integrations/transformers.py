"""Makes the `Trainer` of Hugging Face's transformers a client of a course.

from p2pfl.integrations.transformers import FederatedCallback

Trainer(model, arguments, train_dataset=mine, callbacks=[FederatedCallback("hub:7700")]).train()
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Unpack

from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from p2pfl.app.client.node_keywords import NodeKeywords
from p2pfl.app.client.training_loop import Evaluate
from p2pfl.integrations.exchange import Exchange

if TYPE_CHECKING:
    from torch import nn

__all__ = ["FederatedCallback"]


class FederatedCallback(TrainerCallback):
    """Exchanges the model's weights with a course after each epoch, or after every so many steps.

    The optimizer and its schedule go on. The training ends with the course, and the model has the final weights.
    """

    def __init__(
        self,
        peers: str | Sequence[str] | None = None,
        *,
        every_steps: int | None = None,
        model: nn.Module | None = None,
        evaluate: Evaluate | None = None,
        **options: Unpack[NodeKeywords],
    ) -> None:
        """`every_steps`: steps of the optimizer between two exchanges; by default, an epoch. `model`: the part of the
        trainer's model that the course trains, if it is not all of it. For the others, see `p2pfl.join`.
        """
        self._exchange = Exchange(peers, every_steps=every_steps, model=model, evaluate=evaluate, options=options)
        self._step = 0  # the one of the last exchange
        self._logged: dict[str, float] = {}  # since then

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        self._step, self._logged = state.global_step, {}
        every = self._exchange.every_steps
        if every is None:
            most, remedy = math.ceil(state.num_train_epochs - (state.epoch or 0)), "raise num_train_epochs"
        else:
            most, remedy = (state.max_steps - state.global_step) // every, "raise num_train_epochs or max_steps"
        control.should_training_stop = not self._exchange.begin(more["model"], args.world_size, most, remedy)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any) -> None:
        every = self._exchange.every_steps
        if every is not None and state.global_step - self._step >= every:
            self._swap(args, state, control, more["train_dataloader"])

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any) -> None:
        if self._exchange.every_steps is None:
            self._swap(args, state, control, more["train_dataloader"])

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, logs: Any = None, **more: Any
    ) -> None:
        if state.global_step > self._step:  # else these are values of the last round
            self._logged |= {name: value for name, value in (logs or {}).items() if isinstance(value, (int, float))}

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any) -> None:
        self._exchange.end()

    def _swap(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, loader: Any) -> None:
        steps = state.global_step - self._step
        seen = steps * args.train_batch_size * args.gradient_accumulation_steps
        if hasattr(loader.dataset, "__len__"):
            seen = min(seen, len(loader.dataset))  # the last batch of an epoch may be smaller
        going_on = self._exchange.exchange(seen, self._logged)
        control.should_training_stop = control.should_training_stop or not going_on
        self._step, self._logged = state.global_step, {}
