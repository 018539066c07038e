"""The command `p2pfl emulator`: writes the part of a language model that sites get for offsite tuning."""

import sys
from dataclasses import dataclass
from pathlib import Path

from p2pfl.cli.main import loading
from p2pfl.terminal.options import Positional
from p2pfl.terminal.parser import parse

__all__ = ["emulator_command"]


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
    with loading():
        from p2pfl.learn.models.emulator import emulator_of  # noqa: PLC0415 - loads torch
        from p2pfl.learn.models.pretrained import load_language_model  # noqa: PLC0415 - loads torch
        from p2pfl.results.inference.offsite import require_new, save_pretrained  # noqa: PLC0415 - loads torch
    require_new(options.to)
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
