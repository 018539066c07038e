"""Reads a text file for a language model without a tokenizer.

Each byte of UTF-8 is a token. So hosts with different texts have the same vocabulary.
"""

from pathlib import Path

import torch

from p2pfl.data.dataset import Dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, require
from p2pfl.text import decode_text

__all__ = ["read_plain_text"]

_OVERLAP = 16  # about so many training rows contain each byte
_MAX_BYTES = 1 << 28


def read_plain_text(spec: DataSpec) -> Dataset:
    """Rows of `spec.window` tokens, as views of the text. Its end is for testing, in rows that do not overlap."""
    path, window = Path(spec.source).expanduser(), spec.window
    try:
        small = path.stat().st_size <= _MAX_BYTES
        require(small, f"data.source {path} has more than {_MAX_BYTES >> 20} MiB; give each host a part of it")
        text = decode_text(path.read_bytes()).replace("\r\n", "\n").replace("\r", "\n").encode()
    except (OSError, UnicodeError) as error:
        raise ConfigError(f"data.source {path} cannot be read ({error}); name a text file in UTF-8") from error
    step, cut = max(1, window // _OVERLAP), int(len(text) * (1 - spec.test_share))
    enough = min(cut, len(text) - cut) > window + step
    require(enough, f"data.window is {window}, but {path} has only {len(text)} bytes; lower it, or give more text")
    rows = torch.frombuffer(bytearray(text), dtype=torch.uint8).unfold(0, window + 1, step)
    train = torch.arange((cut - window - 1) // step + 1)
    test = torch.arange(-(-cut // step), len(rows), -(-window // step))
    return Dataset(path.stem, rows[:, :-1], rows[:, 1:], (), train, test, vocabulary=256)
