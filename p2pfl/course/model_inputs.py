"""The inputs of a trained model, stored beside it as data.json, so that the model can be applied to new data.

Nothing here needs torch.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from p2pfl.data.changes import Spelling
from p2pfl.data.ids import Vocabulary
from p2pfl.data.scaling import Scaling
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import OwnExport
from p2pfl.data.transforms import ColumnChange
from p2pfl.errors import ConfigError

__all__ = ["INPUTS", "WHOLE", "ModelInputs", "read_inputs", "stored_ids"]

INPUTS = "data.json"
WHOLE = "whole"
"""The key of a model that no party shares. Parts, and models of single seats, have their seats as keys."""


@dataclass(frozen=True, slots=True)
class ModelInputs:
    """The columns, classes and scale of the examples that a model was trained on."""

    kind: DataSchema
    standardised: Scaling | None = None
    """The scaling of `data.standardise = true`. None: not scaled so, or hidden; see `hidden`."""
    means: Mapping[str, float] = field(default_factory=dict)
    """With `data.missing = "fill"`, the number that replaces an empty cell of each column."""
    hidden: bool = False
    """Whether statistics of the data are left out, because the course hides them."""
    own: OwnExport = field(default_factory=OwnExport)
    """The differences between this site's table and the course's."""
    columns: tuple[str, ...] = ()
    """The columns of the table with an = in their names, which the names of the features do not show."""
    changes: dict[str, ColumnChange] = field(default_factory=dict)
    """The changes of `data.transform`, by feature. They come before `standardised`."""
    noise: tuple[tuple[float, float], ...] = ()
    """Of a passive party in a vertical regression: the noise on its columns; see tables/vertical/column_noise.py."""
    ids: Vocabulary = field(default_factory=dict)
    """The ids behind the model's rows, with the private ones of this site."""
    file_hashes: Mapping[str, str] = field(default_factory=dict)
    """In the first part of a simulation: the hash of each data file when data.json was first written."""
    spellings: tuple[Spelling, ...] = ()
    """The decimal marks, orders of dates and units of this host's table. Like `own`, they are never sent."""


def read_inputs(folder: Path) -> dict[str, ModelInputs]:
    """Read data.json of a run folder: the inputs of the whole model, or of each part by seat.

    Empty if there is none. Raises ConfigError if the file is damaged.
    """
    path = folder / INPUTS
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, ModelInputs])
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.MsgspecError) as error:
        raise ConfigError(f"{path} cannot be read ({error}); copy it again, or delete it to read the data") from error


def stored_ids(folder: Path, key: str = WHOLE) -> Vocabulary:
    """The ids that the run in a folder has given rows so far; none if it has not begun. Raises ConfigError."""
    inputs = read_inputs(folder).get(key)
    return {} if inputs is None else inputs.ids
