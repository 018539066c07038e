"""Makes the `Trainer` of Hugging Face's transformers a client of a course.

from p2pfl.integrations.transformers import FederatedCallback

Trainer(model, arguments, train_dataset=mine, callbacks=[FederatedCallback("hub:7700")]).train()
"""

from __future__ import annotations

import logging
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

log = logging.getLogger("p2pfl.app")


class FederatedCallback(TrainerCallback):
    """Exchanges the model's weights with a course after each epoch, or after every so many steps.

    A checkpoint that is due between two exchanges waits for the next one, so every checkpoint has common weights. So
    does an evaluation that chooses the best checkpoint. The optimizer and its schedule go on. The training ends with
    the course, and the model has the final weights.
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
        self._owes_checkpoint = False
        self._owes_evaluation = False

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        self._step, self._logged = state.global_step, {}
        self._owes_checkpoint = self._owes_evaluation = False
        if args.load_best_model_at_end:
            log.warning(
                "load_best_model_at_end is set, but all sites end with the course's final model; this site's best "
                "round stays in trainer.state.best_model_checkpoint"
            )
        every = self._exchange.every_steps
        if every is None:
            most, remedy = math.ceil(state.num_train_epochs - (state.epoch or 0)), "raise num_train_epochs"
        else:
            steps_left = state.max_steps - state.global_step
            most, remedy = math.ceil(steps_left / every), "raise num_train_epochs or max_steps"
        control.should_training_stop = not self._exchange.begin(more["model"], args.world_size, most, remedy)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any) -> None:
        every = self._exchange.every_steps
        if every is not None and state.global_step - self._step >= every:
            self._swap(args, state, control, more["train_dataloader"])
        else:
            ends_epoch = (state.epoch or 0) % 1 == 0
            exchange_follows = control.should_training_stop or (every is None and ends_epoch)
            self._postpone(args, control, exchange_follows=exchange_follows)

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any) -> None:
        has_own_weights = state.global_step > self._step
        if self._exchange.every_steps is None or (has_own_weights and control.should_training_stop):
            self._swap(args, state, control, more["train_dataloader"])
        elif has_own_weights:
            self._postpone(args, control, exchange_follows=False)

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, logs: Any = None, **more: Any
    ) -> None:
        if state.global_step > self._step:  # else these are values of the last round
            self._logged |= {name: value for name, value in (logs or {}).items() if isinstance(value, (int, float))}

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any) -> None:
        self._exchange.end()

    def _postpone(self, args: TrainingArguments, control: TrainerControl, *, exchange_follows: bool) -> None:
        """Keep the trainer from saving the site's own weights, and from choosing them as the best."""
        self._owes_checkpoint |= control.should_save
        control.should_save = False
        if exchange_follows or args.metric_for_best_model is not None:
            self._owes_evaluation |= control.should_evaluate
            control.should_evaluate = False

    def _swap(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, loader: Any) -> None:
        steps = state.global_step - self._step
        seen = steps * args.train_batch_size * args.gradient_accumulation_steps
        if hasattr(loader.dataset, "__len__"):
            seen = min(seen, len(loader.dataset))  # the last batch of an epoch may be smaller
        going_on = self._exchange.exchange(seen, self._logged)
        self._step, self._logged = state.global_step, {}
        control.should_save |= self._owes_checkpoint
        control.should_evaluate |= self._owes_evaluation
        self._owes_checkpoint = self._owes_evaluation = False
        if not going_on:  # the trainer ends as it does after its own last step
            control.should_training_stop = True
            control.should_save |= args.save_strategy == "steps"
            control.should_evaluate |= args.eval_strategy == "steps"
