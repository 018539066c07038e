"""The model of a run of any kind, which predicts, is measured, and is exported. No torch."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from p2pfl.course.build import Setup
from p2pfl.course.config import Config
from p2pfl.course.trained_models.predicted_rows import PredictedRows
from p2pfl.course.trained_models.run_setup import prepared_again
from p2pfl.errors import ConfigError, UserError, require

__all__ = ["Measured", "Predictor", "Scoring"]

Measured = tuple[int, Mapping[str, float]]
"""The number of examples, and the metrics by name."""


@dataclass(frozen=True, slots=True)
class Scoring:
    """The options of `p2pfl evaluate`."""

    data: str | None = None
    metrics: Sequence[str] | None = None
    untrained: bool = False
    into: str | None = None


@dataclass(frozen=True, eq=False)
class Predictor(ABC):
    """The final model of a run. Its methods raise ConfigError for what the model cannot do, and for bad data."""

    folder: Path
    code: Collection[str]
    seat: int | None
    dates: str | None
    probing: bool = False  # the probes of an export have the codes and units of the course, not the site's own
    formats: ClassVar[tuple[str, ...]] = ("torch", "onnx")

    @property
    def needs_parties(self) -> bool:
        """Whether the folder has only one party's part, so that all parties have to predict together."""
        return False

    @property
    def has_pixels(self) -> bool:
        """Whether predictions are arrays, which no table can hold."""
        return False

    @abstractmethod
    def predict(self, source: str) -> PredictedRows:
        """Apply the model to the examples in a file or folder."""

    @abstractmethod
    def evaluate(self, asked: Scoring) -> Measured:
        """Measure the model on labelled data, or else on the rows that the run has held out."""

    @abstractmethod
    def export(self, formats: Collection[str]) -> dict[str, bytes]:
        """The files for other programs, by name. Each model among them has predicted probe rows as `predict` does."""

    def _setup(self, config: Config[Any]) -> Setup:
        try:
            return prepared_again(self.folder, config)
        except UserError as error:
            mend = "name others with --data"
            raise ConfigError(f"the data of {self.folder} cannot be read again: {error}; {mend}") from error

    def _refuse_into(self, asked: Scoring) -> None:
        sentence = f"--into is set, but {self.folder} has not trained the ends of an emulator; leave it out"
        require(not asked.into, sentence)

    def _require_single(self, asked: Scoring) -> None:
        sentence = f"--metrics and --untrained need a single model, but {self.folder} has several parts; leave them out"
        require(not (asked.metrics or asked.untrained), sentence)
