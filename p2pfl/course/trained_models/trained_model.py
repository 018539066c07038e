"""Opens the model of a run folder: its weights, and what it needs to know of its data.

The weights are read from safetensors, never unpickled. Code that the course names needs the same permission as for a
simulation of the course.
"""

import logging
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, get_args

from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from p2pfl.compute.modes import default_modes
from p2pfl.course.building.seats import build_topology, training_seats, trains_in_part
from p2pfl.course.building.variants import suitable_metrics
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, config_of, seat_tables, stored_course
from p2pfl.course.model_inputs import INPUTS, WHOLE, ModelInputs, read_inputs
from p2pfl.course.permission import refuse_code_from_elsewhere
from p2pfl.course.run_files import MODEL, SEATS
from p2pfl.course.runs.run_folder import read_mark
from p2pfl.course.trained_models.data_description import has_numbers, inputs_of
from p2pfl.course.trained_models.rated_pairs import PairsByName
from p2pfl.course.trained_models.run_setup import prepared_again
from p2pfl.course.trained_models.table_run import has_table_result
from p2pfl.course.trained_models.tokenizer_batches import TokenizerBatches
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.ids import IdKind
from p2pfl.data.scaling import Scaling
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, UserError, require
from p2pfl.learn.missing_tensors import optional_tensors
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import build_model
from p2pfl.learn.module_copies import copy_of
from p2pfl.learn.params import attach
from p2pfl.learn.tasks.scores import scores_of
from p2pfl.learn.tensor_kinds import tensors_of
from p2pfl.modules.internals import internal
from p2pfl.modules.paths import plain_keys

__all__ = [
    "TrainedModel",
    "open_run",
    "scaled",
    "scales_of",
    "trains_in_part",
    "weights_file",
    "with_scaling",
    "without_scaling",
]

log = logging.getLogger("p2pfl.app")

_MEND = "use the file of this run, and the code that the model had then"
_THERE = "run this command where they are"


@dataclass(frozen=True, slots=True, eq=False)
class TrainedModel:
    """The final model of a run."""

    folder: Path
    config: Config[Any]
    inputs: ModelInputs
    model: Model
    params: Tensor
    """The trained weights, as one vector."""

    @property
    def kind(self) -> DataSchema:
        """The columns and classes of the data that the model was trained on."""
        return self.inputs.kind

    def prepared(self, x: Tensor) -> Tensor:
        """Scale examples as those that the model was trained on."""
        return scaled(scaled(x, self.kind.scaling), self.inputs.standardised)

    def module(self) -> nn.Module:
        """The model's module with the trained weights, in evaluation mode. It does not scale."""
        module, layout = self.model.module, self.model.layout
        for tensor, view in zip(layout.tensors(module), layout.views(self.params), strict=True):
            attach(tensor, view)
        return module.eval()

    def in_label_units(self, outputs: Tensor) -> Tensor:
        """Convert outputs of the model to the units in which the label was read."""
        scale = self.kind.label_scale
        return outputs if scale is None else outputs * scale[1] + scale[0]


@default_modes()
def open_run(folder: Path, code: Collection[str] = (), seat: int | None = None) -> TrainedModel:
    """Open the final model of a run folder. `code`: names in its course that may be imported, opened or downloaded.

    `seat`: open the model of this node of a simulation, which may be its own.

    Raises ConfigError if there is no model, if it does not fit its course, or if the course needs permission.
    """
    config = course_of(folder, code)
    vertical = ALGORITHMS[config.course.name].party_model is not None
    require(not vertical, f"{folder} has a model whose parts belong to several parties; use p2pfl predict")
    mark, stored, weights = read_mark(folder), inputs_in(folder, config), partial(weights_of, folder, config, seat)
    at = seat if mark is None else mark.seat
    config, inputs = config_of(config, at), stored.get(str(at)) or stored[WHOLE]
    if seat_tables(config).varied:
        suiting = suitable_metrics(config.metrics.own, ExpectedSchema(inputs.kind, str(folder)).blank())
        config = replace(config, metrics=replace(config.metrics, own=suiting))
    own = f"only the sites' own code can run the model of {folder}; load {MODEL} there, with safetensors"
    require(bool(inputs.kind.shape or inputs.kind.fields), own)
    unscaled = config.data.standardise is True and inputs.standardised is None and inputs.kind.scaling is None
    sentence = f"{folder} is of a node without data, and data.standardise is true, so each node has a scale of its own"
    require(not unscaled or bool(config.data.smiles), f"{sentence}; use the run folder of a client")
    blank = ExpectedSchema(inputs.kind, str(folder)).blank()
    model = build_model(config.model, blank, config.seed, noised=not config.privacy.plain, data=config.data)
    return TrainedModel(folder, config, inputs, model, read_weights(model, *weights()))


def course_of(folder: Path, code: Collection[str]) -> Config[Any]:
    """The course of a run folder that has a final model. Raises ConfigError."""
    require((folder / "course.json").is_file(), f"{folder} is no run folder; name one, such as runs/NAME")
    require(not has_table_result(folder), f"{folder} has no model with weights; p2pfl report shows its result")
    unfinished = f"{folder} has no {MODEL}, because the run has not ended; resume it, or name another run"
    require((folder / MODEL).is_file(), unfinished)
    config = stored_course(folder, code)
    refuse_code_from_elsewhere(folder, config, code)
    return replace(config, model=replace(config.model, start=""))  # the run has trained these weights further


def weights_of(folder: Path, config: Config[Any], seat: int | None) -> tuple[Path, str]:
    """The file with the weights of a seat, or else of the final model, and the prefix of their names there.

    Raises ConfigError if the seat has no model here, and if the final model is a server's that is trained in part.
    """
    mark, algorithm = read_mark(folder), ALGORITHMS[config.course.name]
    topology = build_topology(config)
    alone = f"--seat is {seat}, but {folder} has only the model of seat {mark.seat if mark else 0}; leave --seat out"
    require(mark is None or seat in (None, mark.seat), alone)
    held = _seats_with_models(folder / SEATS)
    if seat is not None and mark is None:
        require(0 <= seat < topology.n, f"--seat is {seat}; the run has the seats 0 to {topology.n - 1}")
        if seat in held:
            return folder / SEATS, f"{seat}."
    if seat_tables(config).varied and mark is None:
        lost = f"the model of seat {seat} was too large to be stored in {folder}; run the course on hosts"
        require(seat is None or not seat_tables(config).name_of(seat), lost)
        among_peers = len(algorithm.learners(topology.union)) == topology.n
        differ = "the seats have different data or models; say which node's model to load with --seat"
        require(seat is not None or not among_peers, differ)
    if mark is None and config.shape.settings.has_only_personal_models:
        choose = f"each node of {folder} has a personal model; choose one with --seat, such as --seat 0"
        require(seat is not None, choose)
    if mark is None and config.shape.ends_with_own_models and seat in algorithm.learners(topology.union):
        lacks = f"{folder} has no personal models, since they were too large or were not stored"
        require(bool(held), f"{lacks}; simulate its course again, or run it on hosts")
    if mark is None:  # the final model of a simulation is the server's, even if its seat trains too
        leads = (seat or 0) not in algorithm.learners(topology.union)
    else:
        leads = mark.seat not in training_seats(config, topology.union)
    if leads and trains_in_part(config):
        mend = f"choose a client's with --seat {held[0]}" if held else "use the run folder of a client"
        raise ConfigError(f"with {algorithm.name}, the model of the server is trained only in part; {mend}")
    return folder / MODEL, ""


@contextmanager
def weights_file(path: Path) -> Iterator[Any]:
    """Open a file of safetensors. Raises ConfigError if it is damaged, or lacks what the block reads."""
    try:
        with safe_open(path, "pt") as file:
            yield file
    except (SafetensorError, OSError, TypeError, ValueError) as error:
        raise ConfigError(f"{path} cannot be read ({error}); copy it again") from error


def _seats_with_models(path: Path) -> list[int]:
    if not path.is_file():
        return []
    with weights_file(path) as file:
        return sorted({int(name.partition(".")[0]) for name in file.keys()})  # noqa: SIM118 - `file` cannot be iterated


def read_weights(model: Model, path: Path, prefix: str = "") -> Tensor:
    """The weights in a file as the vector of a model. `prefix`: comes before the names of the parameters there.

    Raises ConfigError if the file is damaged or belongs to another model.
    """
    flat, layout = model.initial.clone(), model.layout
    with weights_file(path) as file:
        keys = [name.removeprefix(prefix) for name in file.keys() if name.startswith(prefix)]  # noqa: SIM118 - `file` cannot be iterated
        there = plain_keys(keys, {each.name for each in tensors_of(model.module)})
        optional = optional_tensors(model.module, there)
        odd = sorted((there.keys() ^ {entry.name for entry in layout.entries}) - optional)
        require(not odd, f"{path} and the model of the course differ in {', '.join(odd[:3])}; {_MEND}")
        for entry, view in zip(layout.entries, layout.views(flat), strict=True):
            if entry.name not in there:
                continue
            found = file.get_tensor(prefix + there[entry.name])
            shape = tuple(found.shape)
            differs = f"{path}: {entry.name} has shape {shape}, but the model needs {entry.shape}"
            require(shape in (entry.shape, entry.shape or (1,)), f"{differs}; {_MEND}")
            view.copy_(found.reshape(entry.shape))  # a file may have a single number as an array of one
    return flat


def inputs_in(folder: Path, config: Config[Any]) -> Mapping[str, ModelInputs]:
    """What the run's model needs to know of its data.

    The data of the course are read again only for what the folder lacks: at once for a scale that the course hides, and
    at the first empty cell for hidden means. Raises ConfigError if they are needed at once, and are gone.
    """
    stored = read_inputs(folder)
    if not stored:
        return _read_again(folder, config, f"has no {INPUTS}", _THERE)
    hidden = [name for name, part in stored.items() if part.hidden]
    if any(_scales_by_statistics(config, name) for name in hidden):
        why = "leaves out the means and deviations that scale its inputs, because the course hides them"
        return _read_again(folder, config, why, f"{_THERE}, or use the model that p2pfl export writes there")
    for name in hidden:
        if has_numbers(stored[name]):  # texts and categories have no means to hide
            stored[name] = replace(stored[name], means=_HiddenMeans(folder.absolute(), config, name))
    return stored


def _scales_by_statistics(config: Config[Any], name: str) -> bool:
    """Whether the inputs with this key in data.json are scaled by statistics of a node's own data."""
    if ALGORITHMS[config.course.name].party_model is not None:
        return True
    data = config_of(config, None if name == WHOLE else int(name)).data
    return data.standardise is True and not data.ranges


def _read_again(folder: Path, config: Config[Any], why: str, mend: str) -> dict[str, ModelInputs]:
    """The inputs with all statistics, from the data of the course. Raises ConfigError if they are gone."""
    try:
        setup = prepared_again(folder, config)
    except UserError as error:
        again = f"so the data of the course have to be read again: {error}"
        raise ConfigError(f"{folder} {why}, {again}; {mend}") from error
    return inputs_of(setup, next((each.own for each in read_inputs(folder).values()), None), whole=True)


class _HiddenMeans(Mapping[str, float]):
    """The means that fill empty cells, if the course hides them. The first use reads them, or raises ConfigError."""

    def __init__(self, folder: Path, config: Config[Any], name: str) -> None:
        self._folder = folder
        self._config = config
        self._name = name

    @cached_property
    def _means(self) -> Mapping[str, float]:
        why = "leaves out the means that fill empty cells, because the course hides them"
        return _read_again(self._folder, self._config, why, f"fill the cells, or {_THERE}")[self._name].means

    def __getitem__(self, column: str) -> float:
        return self._means[column]

    def __iter__(self) -> Iterator[str]:
        return iter(self._means)

    def __len__(self) -> int:
        return len(self._means)


def scaled(x: Tensor, scaling: Scaling | None) -> Tensor:
    """Scale examples, if there is a scaling."""
    return x if scaling is None else scaling.apply(x)


def with_scaling(module: nn.Module, spec: DataSpec, inputs: ModelInputs, scores: int | str = "") -> nn.Module:
    """Add the hooks by which a module takes raw examples, and predicts in the units of the label."""
    if inputs.kind.features:
        module.register_forward_pre_hook(partial(_encode_first, spec, inputs))
    for scaling in filter(None, (inputs.kind.scaling, inputs.standardised)):
        module.register_forward_pre_hook(partial(_scale_first, scaling))
    if (scale := inputs.kind.label_scale) is not None:
        module.register_forward_hook(partial(_scale_back, scale, scores))
    if any(scales_of(module)):
        module.register_state_dict_pre_hook(_refuse_bare_weights)  # type: ignore[no-untyped-call]  # torch has no types
    return _with_ids(module, inputs)


def _refuse_bare_weights(module: nn.Module, prefix: str, keep_vars: bool) -> None:
    """Stop `state_dict()`, whose weights would predict wrongly in a module without the hooks."""
    require(
        keep_vars,  # as torch's tracers ask, which record the hooks too
        "this module scales its data by hooks, so its state_dict() would predict wrongly; save all of it with "
        "torch.save(module, path), or scale the data yourself and set data.standardise to false",
    )


def _with_ids(module: nn.Module, inputs: ModelInputs) -> nn.Module:
    """Give a module the attribute `ids`, unless it has its own: for each kind of id, a dict of ids and rows."""
    names = {kind: ids.names for kind, ids in inputs.ids.items()}
    if inputs.kind.task == "links":
        names["relation"] = inputs.kind.classes
    present = getattr(module, "ids", {})
    is_ours = isinstance(present, dict) and present.keys() <= {*get_args(IdKind)}  # of a module that was trained again
    if names and is_ours:
        vars(module)["ids"] = {kind: {name: row for row, name in enumerate(each)} for kind, each in names.items()}
    return module


def scales_of(module: nn.Module) -> tuple[Scaling | None, tuple[float, float] | None]:
    """The scales of the features and of the label that `with_scaling` has given to a module."""
    hooks = (*internal(module, "_forward_pre_hooks").values(), *internal(module, "_forward_hooks").values())
    scales = {hook.func: hook.args[0] for hook in hooks if isinstance(hook, partial) and hook.args}
    return scales.get(_scale_first), scales.get(_scale_back)


def without_scaling(module: nn.Module) -> nn.Module:
    """A copy of a module to train on. It lacks the hooks of `load_run`, as a course prepares its own examples."""
    twin = copy_of(module)
    for hooks in (internal(twin, "_forward_pre_hooks"), internal(twin, "_forward_hooks")):
        for key, hook in [*hooks.items()]:
            scales = isinstance(hook, partial) and hook.func in (_encode_first, _scale_first, _scale_back)
            if scales or isinstance(getattr(hook, "__self__", hook), TokenizerBatches | PairsByName):
                del hooks[key]
    guards = internal(twin, "_state_dict_pre_hooks")
    for key in [key for key, hook in guards.items() if hook is _refuse_bare_weights]:
        del guards[key]
    return twin.cpu()


def _encode_first(spec: DataSpec, inputs: ModelInputs, module: nn.Module, given: tuple[Any, ...]) -> tuple[Any, ...]:
    """Replaces a data frame of pandas or polars by its features."""
    if not given or not hasattr(given[0], "columns"):
        return given
    from p2pfl.course.building.new_rows import frame_features  # noqa: PLC0415 - loads polars

    with default_modes():
        features = frame_features(given[0], spec, inputs)
    return features.to(next(module.parameters(), features).device), *given[1:]


def _scale_first(scaling: Scaling, module: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return scaling.apply(inputs[0]), *inputs[1:]


def _scale_back(
    scale: tuple[float, float], scores: int | str, module: nn.Module, inputs: object, outputs: object
) -> Tensor:
    predicted: Tensor = scores_of(outputs, scores)
    return predicted * scale[1] + scale[0]
