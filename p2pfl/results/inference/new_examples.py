"""Reads new examples of any kind for a trained model: tables, images, arrays, texts and ratings."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from p2pfl.course.building.as_given import as_in_run
from p2pfl.course.building.file_cells import FileCells
from p2pfl.course.building.new_rows import NewRows, check_rows, numbers_of, read_rows
from p2pfl.course.building.own_data import given_by, load_examples
from p2pfl.course.trained_models.rated_pairs import unknown_notes
from p2pfl.course.trained_models.trained_model import TrainedModel
from p2pfl.data.arrays.arrays import is_channels_last, with_usual_names
from p2pfl.data.arrays.field_rows import FieldRows
from p2pfl.data.arrays.from_arrays import features_of
from p2pfl.data.arrays.image_files import class_of, is_image, sub_folders
from p2pfl.data.arrays.image_ids import ID
from p2pfl.data.arrays.images import read_files, unlabelled_files
from p2pfl.data.arrays.items import NoLabelError, as_array, inputs_of_item
from p2pfl.data.arrays.streams import Given, items_of
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.files import read_npz
from p2pfl.data.graphs.edges import read_border, read_edges
from p2pfl.data.graphs.linked import propagated
from p2pfl.data.graphs.subgraphs import linked
from p2pfl.data.ids import UNKNOWN
from p2pfl.data.limits import SizeLimit, within_memory
from p2pfl.data.names import places_of
from p2pfl.data.rating_ids import PAIR
from p2pfl.data.schema import FieldKind, level_of
from p2pfl.data.specs import DataSpec, SiteSpec, is_named, is_of_hub, is_table, names_function
from p2pfl.data.stores.fields import Fields, Uneven, field_kind
from p2pfl.data.table_readers.cells import read_grid
from p2pfl.data.table_readers.column import Column
from p2pfl.data.table_readers.features import read_columns
from p2pfl.data.table_readers.hub import HubTable, open_hub
from p2pfl.data.table_readers.ratings import columns_by_role, find_ratings
from p2pfl.data.table_readers.smiles import read_unlabelled
from p2pfl.data.tokens import token_rows
from p2pfl.errors import ConfigError, require
from p2pfl.learn.seeded import seeded
from p2pfl.results.inference.new_graphs import as_in_graph_run, asked_links

__all__ = ["labelled_examples", "new_examples", "new_links", "new_molecules", "ratings_of", "stored_examples"]


def new_examples(source: str, trained: TrainedModel) -> NewRows:
    """Read examples from a file or folder, and scale them. A column to predict may be there, and is not used.

    Raises ConfigError for examples that the model cannot take.
    """
    kind, path = trained.kind, Path(source).expanduser()
    texts = f"{trained.folder} has a model that continues texts, not one for rows of data"
    measure = "p2pfl evaluate measures it, and p2pfl.load_run loads it in Python"
    by_row = trained.config.data.text or kind.sizes or kind.task == "tagging"
    require(not kind.vocabulary and not (kind.codes and not by_row), f"{texts}; {measure}")
    if (of_hub := _rows_of_hub(source, trained)) is not None:
        found = of_hub
    elif not path.exists() and (is_named(source) or names_function(source)):
        try:
            found = _numbered(_loaded(source, trained).x)
        except NoLabelError:
            found = _numbered(unlabelled_examples(source, trained).x)
    else:
        require(path.exists(), f"there is no file or folder {path}; the path is relative to {Path.cwd()}")
        with within_memory(path):
            found = _read(path, trained)
    fits = len(kind.shape) != 1 or tuple(found.x.shape[1:]) == kind.shape
    require(fits, f"{path} has examples of shape {tuple(found.x.shape[1:])}, but the model needs {kind.shape}")
    require(len(found.x) > 0, f"{path} has no rows; it needs at least one")
    return found if kind.codes else replace(found, x=trained.prepared(found.x))


def _read(path: Path, trained: TrainedModel) -> NewRows:
    """The examples of a file or folder, not scaled."""
    kind, spec = trained.kind, trained.config.data
    if kind.sizes:
        return _pairs(path, trained)
    if is_table(path) and spec.text:
        return _texts(path, trained)
    if is_table(path):
        require(bool(kind.features), f"{path} is a table, but the model was trained on arrays of shape {kind.shape}")
        return read_rows(path, spec, trained.inputs)
    if path.suffix.lower() == ".npz":
        return _arrays(path, trained)
    if len(kind.shape) == 3 and (images := _images(path, spec)) is not None:
        return images
    return _numbered(_loaded(str(path), trained).x)


def _rows_of_hub(source: str, trained: TrainedModel, *, labelled: bool = False) -> NewRows | None:
    """The rows of an `hf:` source, if it is a table and the model knows its columns by name."""
    if not (is_of_hub(source) and trained.kind.features):
        return None
    table = open_hub(replace(trained.config.data, source=source))
    if not isinstance(table, HubTable):
        return None
    rows = read_rows(table.path, trained.config.data, trained.inputs, labelled=labelled, given=table.grid)
    return replace(rows, notes=(*table.grid.notes, *rows.notes))


def _texts(path: Path, trained: TrainedModel) -> NewRows:
    spec = trained.config.data.without_expressions()
    grid = read_grid(path, (spec.text,), spec.names)
    check_rows(path, grid)
    columns = read_columns(path, replace(_anonymous(spec), label=spec.text, labels=(), group="", missing="refuse"))
    texts = columns[spec.text].cells
    if spec.missing != "fill":
        columns[spec.text].require()
    filled = texts.fill_null("").to_list()
    SizeLimit.of(path).require_tokens(map(len, filled))
    tokens = token_rows(spec.tokenizer, filled, spec.window)
    return NewRows(tokens, FileCells(grid, spec.decimal), np.ones(len(tokens), np.bool_))


def new_molecules(path: Path, trained: TrainedModel) -> tuple[Shard, NewRows]:
    """The readable molecules of a table, and its rows. Raises ConfigError as for the training data."""
    require(path.exists(), f"there is no file or folder {path}; the path is relative to {Path.cwd()}")
    require(is_table(path), f"{path} is no table; give one with the column {trained.config.data.smiles!r}")
    spec = SiteSpec.of(trained.config.data, trained.inputs.own)
    with within_memory(path):
        grid = read_grid(path, (spec.own.names.get(spec.smiles, spec.smiles),), spec.names)
        check_rows(path, grid)
        molecules, notes = read_unlabelled(path, spec, grid)
    rows = torch.arange(len(molecules.graphs))
    require(len(rows) > 0, f"{path} has no molecule that RDKit can read; check the column {spec.smiles!r}")
    shard = Dataset(path.stem, rows, rows, (), rows, rows[:0], store=molecules.graphs).train
    return shard, NewRows(rows, FileCells(grid, spec.decimal), molecules.readable, notes=notes)


def new_links(source: str, trained: TrainedModel) -> tuple[Shard, NewRows]:
    """The test links of a graph whose nodes the model knows, and the ids of all its test links. Raises ConfigError."""
    given = _as_read(source, trained)
    graph, notes = _graph_with_notes(given, source, trained)
    rows, cells = asked_links(given)
    known = torch.isin(rows, graph.test_indices)
    return Shard(graph, rows[known]), NewRows(rows, cells, known.numpy(), notes=notes)


def _arrays(path: Path, trained: TrainedModel) -> NewRows:
    members = with_usual_names(path, read_npz(path))
    require("x" in members, f"{path} has no array 'x'; save it with numpy.savez({path.name!r}, x=...)")
    x = features_of(path, members["x"], keeps_axes=is_channels_last(trained.kind.shape))
    if "edges" not in members:
        return _numbered(x)
    rows = torch.arange(len(x))
    ids = None if "ids-by-place" in trained.config.data.reading else members.get("common_ids")
    edges = (
        read_edges(path, members["edges"], len(x))
        if ids is None
        else read_border(path, members["edges"], ids, len(x))[0]
    )
    graph = Dataset(path.stem, x, rows, (), rows, rows[:0], edges=torch.from_numpy(edges))
    found = _numbered(propagated(graph, trained.config.data.hops).x)
    return found if ids is None else replace(found, cells={**found.cells, "node": ids.tolist()})


def _numbered(x: Tensor) -> NewRows:
    return NewRows(x, {"row": range(len(x))}, np.ones(len(x), np.bool_))


def _images(path: Path, spec: DataSpec) -> NewRows | None:
    """All images in a folder, at any depth, or a single one; None if there are none."""
    if path.is_dir():
        files, notes = unlabelled_files(path, spec)
        names = [str(file.relative_to(path)) for file in files]
    else:
        files, notes = [*filter(is_image, [path])], []
        names = [path.name]
    if not files:
        return None
    pixels = read_files(files, spec, str(path))
    whole = np.ones(len(files), np.bool_)
    return NewRows(torch.from_numpy(pixels.x), {"image": names}, whole, notes=(*notes, *pixels.notes))


def labelled_examples(source: str, trained: TrainedModel) -> tuple[Dataset, tuple[str, ...]]:
    """All examples of a file or folder as the test part of a data set, and notes for the user.

    Raises ConfigError for examples or classes that the model cannot take.
    """
    kind, path = trained.kind, Path(source).expanduser()
    if kind.sizes:
        pairs = _pairs(path, trained)
        whole = torch.tensor(pairs.whole)
        return _tested(trained, pairs.x[whole], ratings_of(path, pairs)[whole]), pairs.notes
    found = _rows_of_hub(source, trained, labelled=True)
    if found is None and is_table(path) and kind.features:
        with within_memory(path):
            found = read_rows(path, trained.config.data, trained.inputs, labelled=True)
    if found is not None:
        rows = torch.from_numpy(found.whole)
        return _tested(trained, trained.prepared(found.x)[rows], _labels(found.labels, kind.classes)[rows]), found.notes
    if level_of(kind.fields):
        graph, notes = _graph_with_notes(_as_read(source, trained), source, trained)
        if kind.task == "links":
            graph = replace(graph, test_indices=graph.test_indices[graph.test.labels >= 0])
            require(len(graph.test) > 0, f"{source} has no test link of a relation that the model knows; give some")
        return graph.with_label_scale(kind.label_scale), notes
    dataset = _loaded(source, trained)
    x = dataset.x if kind.codes or dataset.store else trained.prepared(dataset.x)
    dataset = replace(dataset, x=x, test_indices=torch.cat([dataset.train_indices, dataset.test_indices]))
    are_images = len(kind.shape) == 3 and path.is_dir()
    has_notes = are_images or trained.config.data.smiles or trained.config.data.task == "language"
    return dataset.with_label_scale(kind.label_scale), dataset.notes if has_notes else ()


def stored_examples(source: str, trained: TrainedModel) -> tuple[Dataset, tuple[str, ...]]:
    """The result of `labelled_examples`, for a prediction: dicts need no label."""
    try:
        return labelled_examples(source, trained)
    except NoLabelError:
        if trained.config.data.collate or level_of(trained.kind.fields):
            raise
    return unlabelled_examples(source, trained), ()


def unlabelled_examples(source: str, trained: TrainedModel) -> Dataset:
    """All examples as the test part of a data set, not scaled. Its labels mean nothing.

    Raises ConfigError if the fields are not those of the run.
    """
    spec, kind = trained.config.data, trained.kind
    is_converted = "converted-arrays" in spec.reading or spec.is_live
    keeps_axes = is_channels_last(kind.shape) or (bool(kind.fields) and not is_converted)
    with seeded(trained.config.seed), closing(FieldRows(source, keeps_axes=keeps_axes)) as read:
        for example in _examples(given_by(source, trained.config.seed)):
            inputs = inputs_of_item(source, {key: value for key, value in example.items() if key != spec.group}, spec)
            fields = inputs if isinstance(inputs, Mapping) else {"0": inputs}
            read.add({key: as_array(source, key, value)[None] for key, value in fields.items()}, 1)
        require(len(read) > 0, f"{source} gives no examples; check what it reads")
        found, rows = read.store(None).tensors, torch.arange(len(read))
    theirs = ", ".join(map(str, kind.fields)) or "one tensor"
    other = f"{source} has the fields {', '.join(str(field_kind(*each)) for each in found.items())}, but the run has"
    other += f" {theirs}; give the same, and no others but those in data.drop"
    if not kind.fields:
        if not isinstance(x := found.get("0"), Tensor):
            raise ConfigError(other)
        return Dataset(source, x if kind.codes else x.float(), rows, (), rows[:0], rows)
    require(found.keys() == {each.name for each in kind.fields}, other)
    store = Fields({each.name: _like(each, found[each.name]) for each in kind.fields})
    require(all(map(FieldKind.suits, store.fields, kind.fields, strict=True)), other)
    return Dataset(source, rows, rows, (), rows[:0], rows, store=store)


def _examples(given: Given) -> Iterator[Mapping[Any, Any]]:
    """The single examples. A `DataLoader` gives dicts of columns, and a function may return one."""
    in_columns = isinstance(given.value, Mapping | DataLoader)
    for item in [given.value] if isinstance(given.value, Mapping) else items_of(given, given.value):
        require(isinstance(item, Mapping), f"{given.name} gives a {type(item).__name__}; give only dicts of inputs")
        if not in_columns:
            yield item
            continue
        sizes = {len(each) if isinstance(each, list | tuple) or np.ndim(each) else -1 for each in item.values()}
        require(len(sizes) == 1 and -1 not in sizes, f"{given.name} needs a value for each example in every field")
        yield from (dict(zip(item, values, strict=True)) for values in zip(*item.values(), strict=True))


def _like(kind: FieldKind, values: Tensor | Uneven) -> Tensor | Uneven:
    """A field that was uneven in the training keeps its mask, even if all new examples have one length."""
    lost = kind.shape[:1] == (0,) and isinstance(values, Tensor) and values.dim() > 1
    return Uneven.of(values.unbind()) if lost and isinstance(values, Tensor) else values


def _graph_with_notes(given: Dataset, source: str, trained: TrainedModel) -> tuple[Dataset, tuple[str, ...]]:
    """A graph as the model takes it, and notes on the ids that the model does not know."""
    known = given if "ids-by-place" in trained.config.data.reading else as_in_graph_run(given, trained)
    return _as_graph(_fitted(known, source, trained), trained), known.notes[len(given.notes) :]


def _as_graph(dataset: Dataset, trained: TrainedModel) -> Dataset:
    """A graph for a model that takes edges. All nodes are for testing; of links, only those that carry no messages."""
    if dataset.edges is not None:
        rows = torch.arange(len(dataset.y))
        dataset = linked(replace(dataset, x=trained.prepared(dataset.x), test_indices=rows))
    fits = dataset.store is not None and dataset.store.fields == trained.kind.fields
    require(fits, f"{dataset.name} is no graph with the run's kind of nodes, {trained.kind.fields[0]}; give such a one")
    return dataset


def _loaded(source: str, trained: TrainedModel) -> Dataset:
    """A data set with the classes of the model, not scaled."""
    return _fitted(_as_read(source, trained), source, trained)


def _as_read(source: str, trained: TrainedModel) -> Dataset:
    """A data set that is read as that of the run was."""
    own = replace(trained.config.data, source=source, subsample=1.0, min_group=1, standardise=False, labels=())
    own = own if own.task == "links" else replace(_anonymous(own), train_per_class=0, timeline="", test_from="")
    own = _for_images(own, trained.kind.classes) if len(trained.kind.shape) == 3 else own
    if not (trained.kind.fields and names_function(source)):
        own = replace(own, live=False, collate="")
    own = SiteSpec.of(own, trained.inputs.own) if own.smiles else own
    if own.task == "links" and "ids-by-place" not in own.reading:
        own = replace(SiteSpec.of(own), only_tested=True)
    if is_of_hub(source) and not trained.kind.features:
        own = replace(SiteSpec.of(own), unnamed_features=True)
    return as_in_run(load_examples(own, trained.config.seed), trained.kind, trained.config)


def _fitted(dataset: Dataset, source: str, trained: TrainedModel) -> Dataset:
    kind = trained.kind
    places = places_of(dataset.classes, kind.classes)
    strange = [name for name, place in zip(dataset.classes, places, strict=True) if kind.classes and place < 0]
    sentence = f"{source} has the class {strange[:1]}, but the model knows {', '.join(kind.classes[:8])}"
    require(not strange, f"{sentence}; correct the data")
    unscaled = ExpectedSchema(replace(kind, scaling=None, label_scale=None), str(trained.folder))
    dataset = unscaled.fit(dataset, source)
    return dataset if level_of(kind.fields) else propagated(dataset, trained.config.data.hops)


def _for_images(spec: DataSpec, classes: tuple[str, ...]) -> DataSpec:
    """The settings for a new folder of images. It needs no natural ids, and its only sub-folder may be a class."""
    folder = Path(spec.source).expanduser()
    spec = replace(spec, group="") if ID in spec.group else spec
    names = [*map(class_of, sub_folders(folder))] if folder.is_dir() else []
    if len(names) == 1 and names[0] in classes:
        spec = replace(spec, labels=classes)
    return replace(SiteSpec.of(spec), only_tested=True) if names else spec


def _anonymous(spec: DataSpec) -> DataSpec:
    """The settings for new data, which may have the column of persons or not."""
    if ID in spec.person:  # a pattern for images
        return replace(spec, person="")
    if not spec.person:
        return spec
    categories = {name: values for name, values in spec.categories.items() if name != spec.person}
    group = "" if spec.group == spec.person else spec.group
    return SiteSpec.of(replace(spec, person="", group=group, drop=(*spec.drop, spec.person), categories=categories))


def _tested(trained: TrainedModel, x: Tensor, y: Tensor) -> Dataset:
    kind, rows = trained.kind, torch.arange(len(x))
    require(len(x) > 0, "the data have no row that the model can be applied to")
    dataset = Dataset("new data", x, y, kind.classes, rows[:0], rows, features=kind.features, sizes=kind.sizes)
    return dataset.with_label_scale(kind.label_scale)


def _labels(column: Column | None, classes: Sequence[str] = ()) -> Tensor:
    assert column is not None, "labels were asked for"
    column.require()
    if classes:
        return torch.from_numpy(column.codes(classes, "the data of the run"))
    return torch.tensor(numbers_of(column), dtype=torch.float32)


# -- ratings -----------------------------------------------------------------------------------------------------------


def _pairs(path: Path, trained: TrainedModel) -> NewRows:
    """The model's rows for the user and the item of each line, or UNKNOWN. A line with an unknown id is not whole."""
    spec = trained.config.data
    file = find_ratings(path, spec) or path
    grid = read_grid(file, (), spec.names)
    check_rows(file, grid)
    columns = columns_by_role(file, spec)
    codes = []
    for role, names in _raters(trained, columns).items():
        columns[role].require()
        codes.append(columns[role].codes(names))
    x, cells = torch.from_numpy(np.stack(codes, 1)), {role: each.raw.to_list() for role, each in columns.items()}
    named = FileCells(replace(grid, columns={each.name: each.raw for each in columns.values()}), spec.decimal)
    return NewRows(x, named, (x != UNKNOWN).all(1).numpy(), columns.get("rating"), unknown_notes(cells, x))


def ratings_of(path: Path, rows: NewRows) -> Tensor:
    """The ratings in the lines that `new_examples` has read. Raises ConfigError if there are none."""
    require(rows.labels is not None, f"{path} has no column 'rating', which tells how good the predictions are")
    return _labels(rows.labels)


def _raters(trained: TrainedModel, new: Mapping[str, Column]) -> Mapping[str, Sequence[str]]:
    """The names of users and items, in the order of their numbers in the model.

    A folder without ids, such as one that a study publishes, has them only if `data.categories` lists them.
    `new`: the columns of the new rows, by role.
    """
    if ids := trained.inputs.ids:
        return {kind: ids[kind].names for kind in PAIR}
    spec = trained.config.data
    declared = {role: spec.categories.get(new[role].name, ()) for role in ("user", "item")}
    if tuple(map(len, declared.values())) == trained.kind.sizes:
        return declared
    source = Path(spec.source).expanduser()
    file = find_ratings(source, spec) if source.exists() else None
    if file is None:
        raise ConfigError(f"{spec.source} is not there, and it has the names of users and items; run this where it is")
    columns = columns_by_role(file, spec)
    found = {role: spec.categories.get(columns[role].name) or columns[role].seen() for role in ("user", "item")}
    same = tuple(map(len, found.values())) == trained.kind.sizes
    require(same, f"{spec.source} has changed since the run: it has other users or items; restore it")
    return found
