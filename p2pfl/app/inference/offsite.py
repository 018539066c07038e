"""The owner's side of offsite tuning: the command `p2pfl emulator`, and the whole model with the trained ends."""

from __future__ import annotations

import sys
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from p2pfl.app.inference.trained_model import TrainedModel
from p2pfl.app.terminal.console import writing
from p2pfl.app.terminal.options import Positional
from p2pfl.app.terminal.parser import parse
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.errors import require
from p2pfl.learn.model import build_model
from p2pfl.learn.models.emulator import emulator_of, ends_of
from p2pfl.learn.models.pretrained import LanguageModel, load_language_model, write_pretrained

__all__ = ["emulator_command", "put_into", "save_pretrained"]


@dataclass(frozen=True, slots=True)
class EmulatorOptions:
    """Write an emulator of a language model: its first and last layers, and a part of those between. Sites train its
    ends with model.parameters.method = "ends". `p2pfl evaluate --into` and `p2pfl export --into` put them back."""

    model: Positional[str]
    """A language model of the Hugging Face hub, or its folder."""
    to: Path
    """A new folder for the emulator."""
    ends: int = 2
    """The layers at each end that sites train."""
    keep: float = 0.5
    """The share of the middle layers that sites get."""


def emulator_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options = parse(EmulatorOptions, arguments, "p2pfl emulator")
    _require_new(options.to)
    model = load_language_model(options.model, "MODEL")
    kept = emulator_of(model, options.ends, options.keep)
    count = kept[-1] + 1
    save_pretrained(model, options.to)
    sys.stdout.write(
        f"wrote {options.to}, with the embeddings and {len(kept)} of {count} layers: {', '.join(map(str, kept))}\n"
        "Whoever gets it has these real weights, and nothing proves that the other layers stay secret.\n"
        'In the course, name it in model.parameters.pretrained and data.tokenizer, with method = "ends".\n'
    )
    return 0


def _require_new(folder: Path) -> None:
    require(not folder.exists(), f"--to is {folder}, which exists already; name a new folder")


def save_pretrained(model: Any, folder: Path) -> None:
    """Write a model of `transformers` with its tokenizer. The folder appears only when it is whole."""
    _require_new(folder)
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
