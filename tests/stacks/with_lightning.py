"""DeepSpeed within the Trainer of Lightning."""

import os

import deepspeed
import torch
from lightning import LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy, DeepSpeedStrategy
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from p2pfl.integrations.lightning import FederatedCallback
from tests.stacks.digits import BATCH, RATE, ROUNDS, Classifier, examples
from tests.stacks.with_deepspeed import by_hand

__all__ = ["by_hand", "federated"]


class DeepSpeedOnCpus(DeepSpeedStrategy):
    """Lightning supports DeepSpeed only on GPUs. This stand-in differs only in how the ranks are set up."""

    @property
    def root_device(self):
        return torch.device("cpu", 0)  # Lightning hands its index to DeepSpeed

    def setup_environment(self):
        DDPStrategy.setup_environment(self)

    def setup_distributed(self):
        self.set_world_ranks()
        deepspeed.init_distributed("gloo")


class Digits(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = Classifier()

    def training_step(self, batch):
        return self.net(*batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), RATE)


def federated(group, site, **config):
    ranks = int(os.environ["WORLD_SIZE"])
    data = TensorDataset(*examples(site))
    sampler = DistributedSampler(data, ranks, int(os.environ["RANK"]), shuffle=False)
    trainer = Trainer(
        strategy=DeepSpeedOnCpus(config=config | {"train_micro_batch_size_per_gpu": BATCH // ranks}),
        accelerator="cpu",
        devices=ranks,
        max_epochs=ROUNDS,
        logger=False,
        callbacks=[FederatedCallback(group)],
    )
    module = Digits()
    trainer.fit(module, DataLoader(data, BATCH // ranks, sampler=sampler))
    return module.net.state_dict()
