"""The tables [data] and [partition]: read by msgspec, offered as options, and checked when created."""

import math
import subprocess
import sys

import msgspec
import pytest

from p2pfl.data.specs import DataSpec, PartitionSpec
from p2pfl.errors import ConfigError
from p2pfl.terminal.parser import parse


@pytest.mark.parametrize("spec", [DataSpec(), PartitionSpec()])
def test_defaults_survive_the_way_to_a_file_and_to_flags(spec: object) -> None:
    assert msgspec.convert(msgspec.to_builtins(spec), type(spec)) == spec
    assert parse(type(spec), [], "p2pfl") == spec


def test_tables_of_a_file() -> None:
    assert msgspec.convert({"categories": {"sex": ["m", "f"]}}, DataSpec).categories == {"sex": ("m", "f")}


@pytest.mark.parametrize(
    ("kind", "field", "value", "words"),
    [
        (DataSpec, "source", "", "data.source is empty"),
        (DataSpec, "test_share", 1.0, "data.test_share is 1.0"),
        (DataSpec, "subsample", 0.0, "data.subsample is 0.0"),
        (DataSpec, "task", "ranking", "data.task is 'ranking'; it must be one of classification, regression"),
        (DataSpec, "task", "language", "data.task is language, but data.text is empty"),
        (DataSpec, "text", "note", "data.text is 'note', but data.tokenizer is empty"),
        (DataSpec, "tokenizer", "bert", "data.tokenizer is set, but data.text is empty"),
        (DataSpec, "missing", "guess", "data.missing is 'guess'"),
        (DataSpec, "window", 0, "data.window is 0"),
        (DataSpec, "image_size", (28,), "data.image_size is"),
        (PartitionSpec, "scheme", "iid2", "partition.scheme is 'iid2'"),
        (PartitionSpec, "shift", "blur", "partition.shift is 'blur'"),
        (PartitionSpec, "alpha", 0.0, "partition.alpha is 0.0"),
        (PartitionSpec, "alpha", math.nan, "partition.alpha is nan"),
        (PartitionSpec, "classes_per_client", 0, "partition.classes_per_client is 0"),
        (PartitionSpec, "sigma", -1.0, "partition.sigma is -1.0"),
        (PartitionSpec, "min_examples", -1, "partition.min_examples is -1"),
        (PartitionSpec, "shift_strength", 1.0, "partition.shift is none"),
        (PartitionSpec, "concepts", 0, "partition.concepts is 0"),
        (PartitionSpec, "drift_rounds", 3, "nothing drifts; set partition.shift or concepts too"),
    ],
)
def test_mistakes_name_the_field(kind: type, field: str, value: object, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        kind(**{field: value})


@pytest.mark.slow
def test_importing_them_loads_no_torch() -> None:
    code = "import sys, p2pfl.data.specs; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
