"""Turns texts into rows of tokens, by the tokenizer of a pretrained model."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import torch
from torch import Tensor

from p2pfl.errors import ConfigError, MissingPackage, needs_package, pip_install

__all__ = [
    "PADDING", "Passages", "auto_tokenizer", "cut_notes", "has_tokenizer", "import_transformers", "open_tokenizer",
    "padded_rows", "stop_tokens", "token_rows",
]  # fmt: skip

PADDING = -100
"""Fills up short rows, in inputs and in targets. torch's cross_entropy ignores it."""

_AT_ONCE = 1000  # texts whose tokens are in memory while they are counted
_OLDEST = (5, 3)  # older versions run code that the config.json of a model names: CVE-2026-4372


def import_transformers(need: str, *others: str) -> Any:
    """The package `transformers`. Raises MissingPackage if it is missing or too old.

    `need`: what needs it; `others`: further packages that the error asks to install.
    """
    requirements = ("transformers>=5.3", *others)
    with needs_package(need, *requirements):
        import transformers  # noqa: PLC0415 - optional, and takes seconds
    version = transformers.__version__
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < _OLDEST:
        raise MissingPackage(f"{need}, which is not safe with transformers {version},", pip_install(*requirements))
    return transformers


def auto_tokenizer(name: str, need: str, *others: str) -> Any:
    """The tokenizer of a model, as an object of `transformers`. It knows its special tokens and its chat template.

    Raises ConfigError if it cannot be loaded. For the other arguments and errors, see `import_transformers`.
    """
    transformers = import_transformers(need, *others)
    folder = Path(name).expanduser()
    try:
        return transformers.AutoTokenizer.from_pretrained(
            str(folder) if folder.is_dir() else name, trust_remote_code=False
        )
    except (OSError, ValueError) as error:
        reason = str(error).strip().splitlines()[0].rstrip(".")
        raise ConfigError(f"data.tokenizer {name!r} cannot be loaded ({reason}); name another model") from error


def stop_tokens(name: str) -> list[int]:
    """The tokens at which `generate` stops for this model. Empty if it has no readable settings."""
    from huggingface_hub import hf_hub_download  # noqa: PLC0415 - optional

    folder = Path(name).expanduser()
    for settings in ("generation_config.json", "config.json"):  # in the order in which transformers looks
        try:
            file = folder / settings if folder.is_dir() else Path(hf_hub_download(name, settings))
            found = json.loads(file.read_bytes()).get("eos_token_id")
            return [found] if isinstance(found, int) else list(found or ())
        except Exception:  # noqa: BLE001 - the hub has many errors; a note counts the answers that then lack a stop
            continue
    return []


def token_rows(tokenizer: str, texts: Sequence[str], window: int) -> Tensor:
    """(texts, window) int32: the beginning of each text, with the model's marks for beginning and end.

    `tokenizer` is a model of the Hugging Face hub, or a folder. Raises ConfigError if it has no tokenizer.json.
    """
    encoder = open_tokenizer(tokenizer)
    encoder.enable_truncation(window)
    return padded_rows([found.ids for found in encoder.encode_batch(list(texts))], window)


def cut_notes(tokenizer: str, texts: Sequence[str], rows: Tensor) -> tuple[str, ...]:
    """A note if `token_rows` has cut off some texts to make these rows."""
    window = rows.shape[1]
    full = [texts[place] for place in (rows[:, -1] != PADDING).nonzero()[:, 0].tolist()]
    encoder = open_tokenizer(tokenizer)
    parts = (full[start : start + _AT_ONCE] for start in range(0, len(full), _AT_ONCE))
    lengths = [len(found) for part in parts for found in encoder.encode_batch(part) if len(found) > window]
    if not lengths:
        return ()
    cut = f"{len(lengths):,} of {len(texts):,} texts are cut off after {window} tokens"
    return (f"{cut} (data.window = {max(lengths)} holds the longest, if the model takes so many)",)


@dataclass(frozen=True, slots=True, eq=False)
class Passages:
    """Texts that are cut into rows for a language model. The last token of a row is also the first of the next."""

    tokens: Tensor  # (rows, window + 1) int32: the inputs are all but the last, the targets all but the first
    text: Tensor  # (rows,) int64, the number of the row's text
    late: Tensor  # (rows,) bool, whether a row belongs to the last part of its text
    vocabulary: int  # number of tokens

    @classmethod
    def of(cls, tokenizer: str, texts: Sequence[str], window: int, late_share: float = 0.0) -> Self:
        """The rows of all texts. The last `late_share` of each text gets rows of its own. See `token_rows`."""
        encoder = open_tokenizer(tokenizer)
        rows, of_text, late = [], [], []
        for number, found in enumerate(encoder.encode_batch(list(texts), add_special_tokens=False)):
            cut = len(found.ids) - round(late_share * len(found.ids))
            for is_late, part in enumerate((found.ids[:cut], found.ids[cut:])):
                starts = range(0, len(part) - 1, window)  # every token except the first is a target once
                rows += [part[start : start + window + 1] for start in starts]
                of_text += [number] * len(starts)
                late += [bool(is_late)] * len(starts)
        if not rows:
            raise ConfigError("data.source has no text with at least two tokens; name another column in data.text")
        return cls(padded_rows(rows, window + 1), torch.tensor(of_text), torch.tensor(late), encoder.get_vocab_size())


def has_tokenizer(name: str) -> bool:
    """Whether a model has a tokenizer that can be read."""
    try:
        open_tokenizer(name)
    except ConfigError:
        return False
    return True


def padded_rows(rows: Sequence[Sequence[int]], width: int) -> Tensor:
    """(rows, width) int32: rows of tokens, filled up with PADDING."""
    padded = torch.full((len(rows), width), PADDING, dtype=torch.int32)
    for place, row in zip(padded, rows, strict=True):
        place[: len(row)] = torch.tensor(row, dtype=torch.int32)
    return padded


def open_tokenizer(name: str) -> Any:
    """The tokenizer of a model, as an object of the package `tokenizers`. Raises the same errors as `token_rows`."""
    with needs_package("data.tokenizer", "transformers>=5.3"):
        from huggingface_hub import hf_hub_download  # noqa: PLC0415 - optional, as the next
        from tokenizers import Tokenizer  # noqa: PLC0415
    folder = Path(name).expanduser()
    try:
        file = folder / "tokenizer.json" if folder.is_dir() else hf_hub_download(name, "tokenizer.json")
        encoder = Tokenizer.from_file(str(file))
    except Exception as error:  # the library raises plain Exception for a file that it cannot read
        reason = (str(error) or type(error).__name__).splitlines()[0].rstrip(".")
        raise ConfigError(
            f"data.tokenizer {name!r} has no readable tokenizer.json ({reason}); name a model of the Hugging "
            "Face hub that has one, or its folder"
        ) from error
    encoder.no_truncation()
    encoder.no_padding()
    return encoder
