"""One of two ranks of a site, which runs a trainer with a strategy. Its arguments: a folder, the way, and three ports.

The test is the group's other member. It adds 8 to every weight in each round, with the site's total of examples.
"""

import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from lightning.pytorch import Trainer as LightningTrainer
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.strategies import ModelParallelStrategy
from peft import LoraConfig, get_peft_model
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader
from torchmetrics.classification import BinaryF1Score
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments
from transformers.distributed import DistributedConfig

from p2pfl import Group, load_run
from p2pfl.integrations import lightning, transformers
from tests.integrations import deciding, deciding_lightning, deciding_transformers, test_data
from tests.integrations.deciding import RATE, Script

ROUNDS = 3
EXAMPLES = 8


def save_base(folder: Path) -> None:
    config = LlamaConfig(vocab_size=16, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2)
    LlamaForCausalLM(config).bfloat16().save_pretrained(folder / "base")


def language_model(folder: Path, **options: Any) -> Any:
    torch.manual_seed(0)
    model = LlamaForCausalLM.from_pretrained(folder / "base", **options)
    return get_peft_model(model, LoraConfig(r=2, task_type="CAUSAL_LM"), autocast_adapter_dtype=False)


def texts() -> Any:
    return [{"input_ids": row, "labels": row} for row in torch.randint(16, (EXAMPLES, 4))]


def train_transformers(model: nn.Module, group: Group, folder: Path, strategy: str) -> None:
    arguments = TrainingArguments(
        str(folder), num_train_epochs=ROUNDS, per_device_train_batch_size=2, learning_rate=0.1, use_cpu=True,
        disable_tqdm=True, eval_strategy="epoch", ddp_backend="gloo", ddp_find_unused_parameters=False,
        save_only_model=True, gradient_checkpointing=True,
    )  # fmt: skip
    callback = transformers.FederatedCallback(group)
    Trainer(model, arguments, train_dataset=texts(), eval_dataset=texts(), callbacks=[callback]).train()


def train_lightning(model: Any, group: Group, folder: Path, strategy: str) -> None:
    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def configure_model(self) -> None:
            if strategy == "fsdp2":
                fully_shard(self.model, mesh=self.device_mesh["data_parallel"])

        def training_step(self, batch: dict[str, Tensor], at: int) -> Tensor:
            return self.model(**batch).loss

        def validation_step(self, batch: dict[str, Tensor], at: int) -> None:
            self.model(**batch)

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW([each for each in self.parameters() if each.requires_grad], lr=0.1)

    sharded = ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1, save_distributed_checkpoint=False)
    trainer = LightningTrainer(
        accelerator="cpu", devices=2, strategy={"ddp": "ddp", "fsdp2": sharded}[strategy], max_epochs=ROUNDS,
        logger=False, enable_progress_bar=False, enable_model_summary=False,
        callbacks=[lightning.FederatedCallback(group, model=model), ModelCheckpoint(folder, save_last=True)],
    )  # fmt: skip
    trainer.fit(Module(), DataLoader(texts(), batch_size=2), DataLoader(texts(), batch_size=2))


def check_restarts(folder: Path) -> None:
    """Each rank goes on with its own examples, in the middle of a later epoch."""
    ways: list[tuple[Any, str, dict[str, Any]]] = [
        (test_data.transformers, "shuffled", {"ddp_backend": "gloo"}),
        (test_data.transformers, "stream", {"ddp_backend": "gloo"}),
        (test_data.lightning, "unseeded", {"devices": 2, "strategy": "ddp_find_unused_parameters_true"}),
    ]
    for train, data, options in ways:
        job = test_data.Job(data)
        whole = train(job, test_data.from_round(job, 0), folder, **options)
        assert train(job, test_data.from_round(job, 4), folder, **options) == whole[8:], (train, data)


def check_early_stopping(folder: Path, port: str) -> None:
    """A lone site, whose second round is its best. Both ranks stop after the fourth."""
    address = f"127.0.0.1:{port}"
    group = Group(peers=address, listen=address, masked=False, folder=folder / "state")
    start = deciding.Start(deciding.Script(stops_early=True, keeps_best=True), 1, folder, batch=1)
    callback = transformers.FederatedCallback(group, metrics=["eval_loss"])
    trainer = deciding_transformers.trainer_of(start, callback, ddp_backend="gloo")
    trainer.train()
    assert (trainer.state.best_global_step, trainer.state.global_step) == (8, 16)
    assert abs(trainer.model.level.item() - (1 - (1 - 2 * deciding.RATE) ** 8)) < 1e-5


def check_lightning_decisions(folder: Path, port: str) -> None:
    """The ranks' rows give an F1 of 1 and of 0, and one of 0.8 together. It never improves, so round 1 is the best."""

    class Module(deciding_lightning.Level):
        def __init__(self) -> None:
            super().__init__(Script())
            self.f1 = BinaryF1Score()

        def validation_step(self, batch: Tensor) -> None:
            self.f1.update(batch[:, 0], batch[:, 1])
            self.log("val_f1", self.f1)

    module = Module()
    best = ModelCheckpoint(folder / "kept", monitor="val_f1", mode="max")
    group = Group(peers=f"127.0.0.1:{port}", listen=f"127.0.0.1:{port}", masked=False, folder=folder / "state")
    callbacks = [lightning.FederatedCallback(group, metrics="val_f1"), best, EarlyStopping("val_f1", 0, 2, mode="max")]
    trainer = LightningTrainer(devices=2, strategy="ddp", max_epochs=9, callbacks=callbacks, **deciding_lightning.QUIET)
    trainer.fit(module, DataLoader(torch.ones(2)), DataLoader(torch.tensor([[1, 1], [1, 0], [1, 1], [0, 0]])))
    assert abs(best.best_model_score - 0.8) < 1e-6
    assert abs(module.level - (1 - (1 - 2 * RATE) ** 3)) < 1e-6
    if dist.get_rank() == 0:
        assert load_run(folder / "state")["level"].item() == deciding_lightning.level_in(best.best_model_path)


def hosts_of(ports: list[str]) -> list[str]:
    return [f"127.0.0.1:{port}" for port in ports[:2]]


def main(folder: Path, way: str, ports: list[str]) -> None:
    library, strategy = way.split("-")
    hosts = hosts_of(ports)
    sharding = {"distributed_config": DistributedConfig(fsdp_size=2)} if way == "transformers-fsdp2" else {}
    model = language_model(folder, **sharding)
    train = {"transformers": train_transformers, "lightning": train_lightning}[library]
    train(model, Group(peers=hosts, listen=hosts[0], masked=False), folder / way, strategy)
    final = {}
    for name, weight in model.named_parameters():
        final[name] = weight.full_tensor() if isinstance(weight, DTensor) else weight
    save_file(final, folder / f"{way}-{dist.get_rank()}.safetensors")
    if way == "transformers-ddp":
        check_restarts(folder / "restarts")
        check_early_stopping(folder / "stopping", ports[2])
    if way == "lightning-ddp":
        check_lightning_decisions(folder / "decisions", ports[2])
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], sys.argv[3:])
