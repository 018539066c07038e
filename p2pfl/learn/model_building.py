"""Builds the model that a course names, for its data."""

from collections.abc import Callable, Mapping
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any

from torch import nn

from p2pfl.data.dataset import Batch, Dataset
from p2pfl.data.expected_schema import kind_of
from p2pfl.data.specs import DataSpec, is_import_path
from p2pfl.data.stores.small_graphs import SmallGraphs
from p2pfl.errors import ConfigError, UserError, unknown
from p2pfl.learn.augmentation import Augmentation
from p2pfl.learn.half_weights import train_in_float32
from p2pfl.learn.import_path import ended_by, failure, load_callable
from p2pfl.learn.live_store import LiveStore
from p2pfl.learn.model import Model
from p2pfl.learn.models.builtin import MODELS
from p2pfl.learn.models.geometric import has_lazy_layers, refuse_cached, with_channels
from p2pfl.learn.models.pretrained import check_texts
from p2pfl.learn.seeded import seeded
from p2pfl.learn.specs import ModelSpec
from p2pfl.learn.tasks.own import OwnTask
from p2pfl.learn.tasks.table import TASKS, task_name
from p2pfl.learn.tasks.task import LOSSES, Task
from p2pfl.learn.tasks.usual import ClassificationTask
from p2pfl.learn.trial_run import explained_failures
from p2pfl.system.declarations import signature_of
from p2pfl.system.frames import lines_of

__all__ = ["build_model", "build_module", "check_names", "task_of", "trial_batches"]

_OF_ONE_TENSOR = ("logistic", "mlp", "cnn")


def build_model(
    spec: ModelSpec, dataset: Dataset, seed: int, *, noised: bool = False, data: DataSpec | None = None
) -> Model:
    """The model that `spec` names, shaped for `dataset`. Equal seeds give equal bytes, whatever was drawn before.

    `noised`: whether the course adds noise to the vector. `data`: the settings of the task. Raises ConfigError for an
    unknown name, for parameters that the model does not take, and if the model or the loss does not fit the data.
    """
    kind = kind_of(dataset)
    if spec.name in _OF_ONE_TENSOR and kind.fields and not kind.is_one_tensor:
        mend = "name a model of your own, or list unused fields in data.drop"
        mend = "choose a graph network, such as gin" if SmallGraphs.describes(kind.fields) else mend
        raise ConfigError(
            f"model.name {spec.name!r} takes one tensor x of a fixed shape, but the examples have the fields "
            f"{', '.join(map(str, kind.fields))}; {mend}"
        )
    if spec.name in _OF_ONE_TENSOR and "user" in dataset.ids:
        raise ConfigError(f"model.name {spec.name!r} cannot take ratings; set it to 'matrix-factorization'")
    task = task_of(spec, dataset, data)
    if data is not None and data.augment:
        task = task.augmented(Augmentation.of(data.augment, kind))
    build = partial(build_module, spec, with_channels(task.arguments(kind), kind), seed)
    module, trial = build(), trial_batches(task, dataset)
    check_texts(module, dataset)
    with seeded(seed + 1), explained_failures(module, trial[0]):
        if trial[0].graph:
            refuse_cached(module)
            if has_lazy_layers(module):
                task.outputs(module.eval(), trial[0])
        if task_name(dataset) == "contrastive":  # it runs the module to complete it
            train_in_float32(module, lambda: module(trial[0].inputs))
        module = task.completed(module, trial[0])
    model = Model.for_task(module, task, trial, start=spec.start, noised=noised)
    if model.copy_flaw:  # only this context knows a constructor that was given as an object
        model = replace(model, anew=partial(copy_context().run, lambda: task.completed(build(), trial[0])))
    if isinstance(dataset.store, LiveStore):  # it seeds the generators for each batch, while the model is in use
        model = replace(model, draws=True, samples=True)
    stored = dataset.store is not None
    return model if spec.wire == model.wire and not stored else replace(model, wire=spec.wire, stored=stored)


def _own_task(path: str, usual: Task) -> Task:
    made = load_callable("data.task", path)
    try:
        with seeded(0):
            own = made()
    except Exception as error:  # the user's code may raise anything
        raise ConfigError(f"data.task {path!r} cannot be made without arguments: {error!r}; name a class") from error
    return OwnTask(path, own, usual)


def task_of(spec: ModelSpec, dataset: Dataset, data: DataSpec | None = None) -> Task:
    """The task of a data set, with the loss that `spec` names. Raises ConfigError."""
    name = task_name(dataset)
    if name not in TASKS:
        raise unknown("data.task", name, TASKS)
    criterion = None if spec.loss == "auto" else _find("model.loss", spec.loss, LOSSES)
    task = TASKS[name].of(kind_of(dataset), criterion, data or DataSpec())
    task.place = spec.scores
    return _own_task(data.task, task) if data is not None and is_import_path(data.task) else task


def trial_batches(task: Task, dataset: Dataset) -> tuple[Batch, Batch]:
    """The batches that a model is tried on: see `Model.for_task`."""
    try:
        with seeded(0):
            batch, single = (task.batch(dataset.train, dataset.train_indices[:count], 0) for count in (2, 1))
    except UserError:
        raise
    except Exception as error:  # the user's own task or data set may raise anything
        raise ConfigError(f"no batch can be made of {dataset.name}: {error!r}; check data.task and the data") from error
    classes = len(dataset.classes)
    if dataset.vocabulary:  # a tokenizer may have tokens that no text uses, and that its own model lacks
        classes = 1 + max(0, int(dataset.y.max()))
    if classes and isinstance(task, ClassificationTask) and not batch.targets.is_floating_point():
        batch = replace(batch, targets=batch.targets.clone())
        batch.targets[-1] = classes - 1  # makes a model with too few outputs fail here
    return batch, single


def build_module(spec: ModelSpec, inferred: Mapping[str, object], seed: int) -> nn.Module:
    """The module that `spec` names, without `model.start`. `inferred`: parameters that follow from the data."""
    constructor = _find("model.name", spec.name, MODELS)
    keywords = _keywords(spec, constructor, inferred)
    with seeded(seed):
        module = _made(spec.name, constructor, keywords)
    if not isinstance(module, nn.Module):
        raise ConfigError(f"model.name {spec.name!r} gives a {type(module).__name__}; it must give a torch.nn.Module")
    for layer in module.modules():
        if isinstance(layer, nn.DataParallel) and layer.device_ids:  # compute.device decides where a course trains
            layer.cpu().device_ids = []
    return module


def check_names(spec: ModelSpec) -> None:
    """Raise ConfigError for a model or loss that cannot be found or imported. It builds nothing."""
    if spec.loss != "auto":
        _find("model.loss", spec.loss, LOSSES)
    _keywords(spec, _find("model.name", spec.name, MODELS), {})


def _find(field_name: str, name: str, known: Mapping[str, Callable[..., Any]]) -> Callable[..., Any]:
    if name in known:
        return known[name]
    if ":" in name:
        return load_callable(field_name, name)
    raise unknown(field_name, name, known)


def _keywords(spec: ModelSpec, constructor: Callable[..., Any], inferred: Mapping[str, object]) -> dict[str, object]:
    try:
        taken = signature_of(constructor).parameters
    except ValueError as error:
        raise ConfigError(
            f"model.name {spec.name!r} is a built-in; it must be a torch.nn.Module written in Python"
        ) from error
    keywords = {name: value for name, value in inferred.items() if name in taken} | dict(spec.parameters)
    if spec.hidden:
        if "hidden" not in taken:
            raise ConfigError(f"model.hidden is set, but model {spec.name!r} has no hidden layers; leave it out")
        keywords["hidden"] = spec.hidden
    return keywords


def _made(name: str, constructor: Callable[..., Any], keywords: Mapping[str, object]) -> Any:
    if isinstance(constructor, nn.Module):
        raise ConfigError(f"model.name {name!r} is a module already; name its class, or a function that makes it")
    try:
        return constructor(**keywords)
    except UserError:
        raise
    except SystemExit as error:
        raise ended_by(f"model.name: making {name}", error) from None
    except Exception as error:
        within = lines_of(error)[1:]
        if not within:  # the call itself failed, not the constructor's code
            raise ConfigError(
                f"model {name!r} does not accept the given model.parameters: {error}; parameters named input_shape and "
                "outputs are filled in automatically"
            ) from error
        raise ConfigError(f"model {name!r} cannot be made: {failure(error, within[0].file)}") from error
