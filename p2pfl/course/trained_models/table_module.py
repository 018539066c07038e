"""The model of a method on tables as a torch module."""

import logging
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pfl.course.trained_models.table_run import TableRun
from p2pfl.data.site_table import Numbers, SiteTable
from p2pfl.errors import require

__all__ = ["TableModule"]

log = logging.getLogger("p2pfl.app")


class TableModule(nn.Module):
    """The model of a method on tables, as `p2pfl.load_run` gives it."""

    def __init__(self, run: TableRun) -> None:
        super().__init__()
        self._run = run
        self.result, self.classes = run.model, run.classes

    def terms(self, frame: Any) -> Numbers:
        """(rows, terms) The matrix that the exported model for XGBoost takes. Raises ConfigError."""
        return self.result.design.matrix(self._read(frame))

    def forward(self, frame: Any) -> Tensor:
        """(rows, classes) logits, or (rows, 1) numbers; NaN for a row without a prediction. Raises ConfigError."""
        scores, whole = self._run.scores(self._read(frame))
        return torch.from_numpy(np.where(whole[:, None], scores.reshape(len(scores), -1), np.nan))

    def _read(self, frame: Any) -> SiteTable:
        kind = f"the model of {self._run.config.course.name} needs named columns, but got a {type(frame).__name__}"
        require(hasattr(frame, "columns"), f"{kind}; give it a data frame of pandas or polars")
        rows = self._run.read("the data frame", frame=frame)
        for note in rows.notes:
            log.info("%s", note)
        return rows.table
