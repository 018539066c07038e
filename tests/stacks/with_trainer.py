"""DeepSpeed within the Trainer of Hugging Face."""

import os

import deepspeed
import torch
from torch.utils.data import StackDataset
from transformers import Trainer, TrainingArguments

from p2pfl.integrations.transformers import FederatedCallback
from tests.stacks.digits import BATCH, RATE, ROUNDS, Classifier, examples
from tests.stacks.with_deepspeed import by_hand

__all__ = ["by_hand", "federated"]


def federated(group, site, **config):
    arguments = TrainingArguments(
        "out",
        deepspeed=config | {"train_micro_batch_size_per_gpu": "auto", "gradient_clipping": "auto"},
        bf16="bf16" in config,
        use_cpu=True,
        ddp_backend="gloo",
        num_train_epochs=ROUNDS,
        per_device_train_batch_size=BATCH // int(os.environ["WORLD_SIZE"]),
        train_sampling_strategy="sequential",
        learning_rate=RATE,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        save_strategy="no",
    )
    model = Classifier()
    x, y = examples(site)
    trainer = Trainer(
        model,
        arguments,
        train_dataset=StackDataset(x=x, labels=y),
        optimizer_cls_and_kwargs=(torch.optim.AdamW, {"params": list(model.parameters()), "lr": RATE}),
        callbacks=[FederatedCallback(group)],
    )
    trainer.train()
    assert isinstance(trainer.model_wrapped, deepspeed.DeepSpeedEngine), "the Trainer has not used DeepSpeed"
    return model.state_dict()
