"""The owner's side of offsite tuning: writes an emulator, or the whole model with the trained ends."""

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from p2pfl.course.trained_models.trained_model import TrainedModel
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.errors import require
from p2pfl.learn.model_building import build_model
from p2pfl.learn.models.emulator import ends_of
from p2pfl.learn.models.pretrained import LanguageModel, write_pretrained
from p2pfl.terminal.console import writing

__all__ = ["put_into", "require_new", "save_pretrained"]


def require_new(folder: Path) -> None:
    """Raise ConfigError if the folder of --to exists."""
    require(not folder.exists(), f"--to is {folder}, which exists already; name a new folder")


def save_pretrained(model: Any, folder: Path) -> None:
    """Write a model of `transformers` with its tokenizer. The folder appears only when it is whole."""
    require_new(folder)
    with writing("--to", folder):
        folder.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=folder.parent, prefix=".") as scratch:
            write_pretrained(model, whole := Path(scratch) / "model")
            whole.rename(folder)


def put_into(trained: TrainedModel, whole: str) -> TrainedModel:
    """The model from which the run's emulator was made, with the trained ends. Raises ConfigError for another."""
    config, module = trained.config, trained.model.module
    ends = ends_of(module.model) if isinstance(module, LanguageModel) else 0
    tuned = ends > 0 and config.model.parameters.get("method") == "ends"
    require(tuned, f"--into is set, but {trained.folder} has not trained the ends of an emulator; leave it out")
    spec = replace(config.model, parameters={**config.model.parameters, "pretrained": whole, "ends": ends})
    model = build_model(spec, ExpectedSchema(trained.kind, str(trained.folder)).blank(), config.seed, data=config.data)
    same = torch.equal(model.initial, trained.model.initial)
    require(same, f"--into is {whole}, whose ends are not those of the run's emulator; name the model it was made of")
    return replace(trained, model=model)
