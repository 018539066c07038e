"""Describes one training example as the model gets it, for `p2pfl data show`."""

from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor

from p2pfl.data.dataset import Batch, Dataset, Shard
from p2pfl.data.published.leaf import ALPHABET
from p2pfl.data.sources import is_image_folder
from p2pfl.data.specs import DataSpec, is_of_hub, names_function
from p2pfl.data.tokens import PADDING, open_tokenizer
from p2pfl.host.monitoring.words import counted
from p2pfl.learn.tasks.task import Task
from p2pfl.text import some

__all__ = ["example_lines"]

_VALUES = 12  # of a tensor that are shown
_FEATURES = 60  # of a table that are shown


def example_lines(shard: Shard, task: Task, spec: DataSpec) -> list[str]:
    """Lines about the first example of a shard, after all scaling. `spec` has read it.

    Raises ConfigError if its file can no longer be read.
    """
    if _is_chat_file(spec):
        from p2pfl.data.text.chat_example import describe_chat  # noqa: PLC0415 - few courses have them

        return describe_chat(spec)
    lines = _image_lines(spec, int(shard.indices[0]))
    shard = shard.at(0).shifted()
    batch = task.batch(shard, shard.indices[:1], None)
    lines += _input_lines(batch, shard.dataset, spec)
    lines.append(f"label: {_label(batch.targets, shard.dataset, spec)}")
    if spec.augment or spec.task == "contrastive":
        lines.append("in training, each batch is also changed at random; see data.augment")
    return lines


def _is_chat_file(spec: DataSpec) -> bool:
    """Whether the source has chats that can be read again. Those of a function are shown as a row of tokens."""
    is_running_text = bool(spec.text) or spec.is_plain_text or spec.source == "shakespeare"
    return (
        spec.task == "language" and not is_running_text and not (names_function(spec.source) or is_of_hub(spec.source))
    )


def _image_lines(spec: DataSpec, row: int) -> list[str]:
    """Lines about the file of an image; none for other data."""
    if not is_image_folder(spec):
        return []
    from p2pfl.data.arrays.image_example import describe_image  # noqa: PLC0415 - needs Pillow

    return [line for line in describe_image(spec, row) if not line.startswith("note: ")]  # the reader has told these


def _input_lines(batch: Batch, dataset: Dataset, spec: DataSpec) -> Iterator[str]:
    if dataset.store is not None or not isinstance(batch.inputs, Tensor):
        yield "as a batch of this one example:"
        yield from _field_lines("input", batch.inputs)
        return
    x = batch.inputs[0]
    yield f"input: {_summary(x)}"
    if (text := _text(x, dataset, spec)) is not None:
        yield f"text: {text}"
    elif x.shape == (len(dataset.features),):
        named = [f"{name!r} {_number(value)}" for name, value in zip(dataset.features, x.tolist(), strict=True)]
        yield f"values: {some(named, _FEATURES)}"
    elif x.dim() == 1:
        yield f"values: {_values(x)}"


def _field_lines(name: str, inputs: Any) -> Iterator[str]:
    """The name and the summary of each part of a batch's inputs."""
    if isinstance(inputs, Tensor):
        yield f"{name}: {_summary(inputs)}"
    elif isinstance(inputs, Mapping):
        for key, value in inputs.items():
            yield from _field_lines(f"{name} {key}", value)
    elif isinstance(inputs, tuple | list):
        yield from _field_lines(name, dict(enumerate(inputs)))
    else:
        yield f"{name}: of type {type(inputs).__name__}"


def _label(targets: Tensor, dataset: Dataset, spec: DataSpec) -> str:
    y = targets[0]
    if y.dim() == 0 and dataset.row_classes:
        return f"{dataset.classes[int(y)]!r}, which is output {int(y)} of {len(dataset.classes)} classes"
    if dataset.label_scale is not None:
        return f"{_values(y)}, scaled from {_values(dataset.in_label_units(y))}"
    if dataset.vocabulary and (text := _text(y, dataset, spec)) is not None:
        return text
    if y.dim() == 0:
        return _values(y)
    return f"{_summary(y)}: {_values(y)}"


def _text(tokens: Tensor, dataset: Dataset, spec: DataSpec) -> str | None:
    """The quoted text of some tokens, and their number; None if the numbers are no text."""
    if tokens.is_floating_point() or tokens.dim() != 1:
        return None
    codes = tokens[tokens != PADDING].tolist()
    if spec.tokenizer:
        text = open_tokenizer(spec.tokenizer).decode(codes, skip_special_tokens=False)
    elif spec.is_plain_text:
        text = bytes(codes).decode(errors="replace")
    elif spec.source == "shakespeare" or dataset.classes == tuple(ALPHABET):
        text = "".join(dataset.classes[code] for code in codes)
    else:
        return None
    size = counted(len(codes), "token")
    if padding := len(tokens) - len(codes):
        return f"{text!r} ({size}, and {padding} times {PADDING} as padding)"
    return f"{text!r} ({size})"


def _summary(values: Tensor) -> str:
    """The type, the shape and the range."""
    kind = f"{str(values.dtype).removeprefix('torch.')} of shape {tuple(values.shape)}"
    if not values.numel():
        return kind
    return f"{kind}, from {_number(values.min().item())} to {_number(values.max().item())}"


def _values(values: Tensor) -> str:
    return some([_number(value) for value in values.flatten().tolist()], _VALUES)


def _number(value: float) -> str:
    return f"{value:.5g}" if isinstance(value, float) else str(value)
