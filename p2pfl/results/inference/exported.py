"""Puts a trained model and the preparation of its inputs into one `torch.export` program, which needs no p2pfl."""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor, nn
from torch.export import Dim, ExportedProgram

from p2pfl.course.building.vertical import keeps_missing
from p2pfl.course.trained_models.predictions import chances_of
from p2pfl.course.trained_models.raw_table import CYCLE, RawColumn, RawTable
from p2pfl.course.trained_models.trained_model import TrainedModel
from p2pfl.data.names import columns_of
from p2pfl.errors import require
from p2pfl.results.inference.by_place import mask_chances

__all__ = ["TableProgram", "WholeModel", "program_of"]

_MEND = "apply it in Python, with p2pfl.load_run"
_PROBES = 8  # examples that show the form of the outputs


class WholeModel(nn.Module):
    """Maps raw examples to the probabilities of classes or labels, or to numbers in the label's units.

    A table is (rows, columns), with dates as days since 1970 and categories as their places in `RawColumn.categories`.
    """

    def __init__(self, trained: TrainedModel) -> None:
        super().__init__()
        self.model, self._trained = trained.module(), trained
        for tensor in trained.model.layout.tensors(self.model):  # they are views of one vector, which torch saves badly
            tensor.data = tensor.data.clone(memory_format=torch.contiguous_format)
        self.model.requires_grad_(False)
        self.columns, sources, codes = _encoding(trained)
        self.table = RawTable(self.columns, trained.config.data)
        own = trained.inputs.own.missing or trained.config.data.missing
        self.missing = "keep" if keeps_missing(trained.config) else own
        self.has_flags = trained.kind.task in ("multilabel", "masks")
        self.classes = () if trained.kind.vocabulary else trained.kind.classes
        fills = [-1 if each.categories else torch.nan if each.fill is None else each.fill for each in self.columns]
        self.fills = nn.Buffer(torch.tensor(fills, dtype=torch.float32))
        self.sources = nn.Buffer(torch.tensor(sources, dtype=torch.int64))
        self.codes = nn.Buffer(torch.tensor(codes, dtype=torch.float32))
        with torch.no_grad():
            outputs = trained.model.task.scores(self.model(self._prepared(self.examples(_PROBES))))
        odd = f"model.name {trained.config.model.name!r} does not return one tensor with a row for each example"
        require(isinstance(outputs, Tensor) and outputs.shape[:1] == (_PROBES,), f"{odd}; {_MEND}")

    def forward(self, x: Tensor) -> Tensor:
        """(rows, classes) or (rows, targets); masks keep their shape."""
        outputs: Tensor = self._trained.model.task.logits(self.model(self._prepared(x)))
        if self.classes:
            outputs = chances_of(outputs, self.classes)
        elif self._trained.kind.task == "masks":
            outputs = mask_chances(outputs, self._trained)
        elif self.has_flags:
            outputs = outputs.sigmoid().reshape(x.shape[0], -1)
        elif not self._trained.kind.vocabulary:
            outputs = self._trained.in_label_units(outputs).reshape(x.shape[0], -1)
        if not self.columns or self.missing == "keep":
            return outputs
        lacking = (x.isinf() | (x.isnan() & self.fills.isnan())).any(1, keepdim=True)  # ReLU may lose a NaN in ONNX
        return torch.where(lacking, torch.nan, outputs)

    def _prepared(self, x: Tensor) -> Tensor:
        if self.columns:
            x = torch.where(x.isnan(), self.fills, x).index_select(1, self.sources)
            x = torch.where(self.codes.isnan(), x, (x == self.codes).float())
        return x if self._trained.kind.codes else self._trained.prepared(x)

    def examples(self, rows: int) -> Tensor:
        """Made-up raw examples of the usual size. They reveal nothing that the model does not."""
        kind, draws = self._trained.kind, torch.Generator().manual_seed(rows)
        if kind.codes:
            return torch.zeros(rows, *kind.shape, dtype=torch.int64)
        x = torch.randn(rows, *kind.shape, generator=draws)
        for scaling in filter(None, (self._trained.inputs.standardised, kind.scaling)):
            shape = scaling.shape_for(x.shape[1:])
            x = x * torch.tensor(scaling.divisors).reshape(shape) + torch.tensor(scaling.means).reshape(shape)
        if not self.columns:
            return x
        places = {source: place for place, source in enumerate(self.sources.tolist())}
        cells = [
            torch.arange(rows) % len(each.categories) if each.categories else x[:, places[at]].abs()
            for at, each in enumerate(self.columns)
        ]
        return torch.stack([each.float() for each in cells], 1)


class TableProgram(nn.Module):
    """Applies a `WholeModel` to (rows, inputs) of its `RawTable`: finds empty cells, and the parts of dates."""

    def __init__(self, model: WholeModel) -> None:
        super().__init__()
        self.model, table = model, model.table
        places = {each.name: at for at, each in enumerate(table.inputs)}
        sources = [table.derived.get(each.name, [each.name])[0] for each in table.columns]
        derived = {at: each for at, each in enumerate(table.columns) if each.name in table.derived}
        self._codes, self._derived = table.missing_numbers, list(derived)
        self.sources = nn.Buffer(torch.tensor([places[name] for name in sources]))
        self.numbers = nn.Buffer(torch.tensor([each.kind == "number" for each in table.columns]))
        self.by_day = nn.Buffer(torch.tensor(np.array([*map(table.places_by_day, derived.values())], np.int8)))

    def forward(self, x: Tensor) -> Tensor:
        """See `WholeModel`."""
        x = x.index_select(1, self.sources)
        for code in self._codes:
            x = torch.where(self.numbers & (x == code), torch.nan, x)
        for number, at in enumerate(self._derived):
            found = self.by_day[number][x[:, at].nan_to_num(0, 0, 0).floor().long() % CYCLE]
            x[:, at] = torch.where(x[:, at].isfinite(), found, x[:, at])
        outputs: Tensor = self.model(x)
        return outputs


def _encoding(trained: TrainedModel) -> tuple[Sequence[RawColumn], list[int], list[float]]:
    """The columns, and for each feature the place of its column and of its category; NaN for a number."""
    kind, inputs = trained.kind, trained.inputs
    fills = inputs.means if (inputs.own.missing or trained.config.data.missing) == "fill" else {}
    columns, places = [], dict[str, tuple[int, float]]()
    for at, (name, values) in enumerate(columns_of(kind.features, inputs.columns).items()):
        if values:
            columns.append(RawColumn(name, "category", tuple(values)))
            places |= {f"{name}={value}": (at, float(code)) for code, value in enumerate(values)}
        else:
            columns.append(RawColumn(name, "date" if name in kind.dates else "number", fill=fills.get(name)))
            places[name] = at, torch.nan
    return columns, [places[name][0] for name in kind.features], [places[name][1] for name in kind.features]


def program_of(model: nn.Module, examples: Tensor) -> ExportedProgram:
    """The program for any number of rows."""
    program = torch.export.export(model.eval(), (examples,), dynamic_shapes=({0: Dim.DYNAMIC},))
    for node in program.graph.nodes:
        node.meta.pop("stack_trace", None)  # has paths and source lines of this host
    return program
