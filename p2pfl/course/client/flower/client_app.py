"""Lets a client that was written for Flower (https://flower.ai) take part in a course, unchanged.

The app gets the messages that a Flower server would send, and its replies become the updates and scores of a client.
Each message has its weights and settings under all names that Flower has used: `arrays` and `config` for functions over
messages, `fitins` and `evaluateins` for a NumPyClient.
"""

import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from p2pfl.course.client.flower.project import app_table, flat, import_flower, read_settings
from p2pfl.course.client.flower.rounds import measured, values_of
from p2pfl.errors import ComputeError, ConfigError
from p2pfl.learn.arrays import Floats
from p2pfl.learn.import_path import load_callable
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.state_entries import StateDict, StateEntry

__all__ = ["FlowerApp"]

_ROUND = "ROUND"  # as the value of a setting: the number of the round
_SAME_MODEL = "name the app's own model in the course file, as model.name = './task.py:Net'"


class FlowerApp:
    """A Flower app as the two functions that an ArrayTrainer calls, `fit` and `score`."""

    def __init__(
        self, path: str, run_config: Sequence[str] = (), node_config: Sequence[str] = (), config: Sequence[str] = ()
    ) -> None:
        """`path`: a ClientApp or a client_fn, as ./app.py:name or package.module:name. `run_config`, `node_config`:
        lines of settings for the app's context, such as "local-epochs=3". `config`: settings for each message.

        Raises ConfigError if there is no such app, MissingPackage without flwr.
        """
        import_flower("--flower")
        from flwr.app import Context, RecordDict  # noqa: PLC0415 - an optional package
        from flwr.clientapp import ClientApp  # noqa: PLC0415

        own, node = read_settings("--run-config", run_config), read_settings("--node-config", node_config)
        self._config = read_settings("--message-config", config)
        project, settings = _project(Path(path.rpartition(":")[0]))
        if str(project) not in sys.path:
            sys.path.insert(0, str(project))  # the app imports its own modules, as it does with Flower
        found = load_callable("--flower", path)
        self._app: Callable[..., Any] = found if isinstance(found, ClientApp) else _with_client(found, path)
        self._context = Context(0, 0, node, RecordDict(), {**settings, **own})
        self._entries: Sequence[StateEntry] = ()
        self._state: StateDict | None = None

    def enter(self, seat: int, clients: int, entries: Sequence[StateEntry] = (), *, place: int | None = None) -> None:
        """Tell the app its place among the clients, from 0, unless its user has chosen one.

        `entries`: the state dict of the course's model, if it differs from the arrays of the vector. `place`: by
        default that of a star, whose server has seat 0.
        """
        usual = {"partition-id": seat - 1 if place is None else place, "num-partitions": clients}
        self._context.node_id = seat
        self._context.node_config = {**usual, **self._context.node_config}
        self._entries = entries

    def fit(
        self, weights: dict[str, Floats], spec: TrainSpec, round: int
    ) -> tuple[dict[str, Any], int, dict[str, float]]:
        """Train a client for one round. See ArrayTrainer."""
        content, told = self._ask("train", weights, spec, round)
        records, state = list(content.array_records.values()), self._state_of(weights)
        if len(records) != 1:
            raise ComputeError(f"the Flower app returned {len(records)} records of arrays; it must return one")
        try:
            trained = state.weights(_named(state, {name: array.numpy() for name, array in records[0].items()}))
        except ValueError as error:
            raise ComputeError(f"the Flower app returned another model: {error}; {_SAME_MODEL}") from error
        return trained, *_measured(told)

    def score(self, weights: dict[str, Floats], spec: TrainSpec, round: int) -> tuple[int, dict[str, float]]:
        """Evaluate a model on the client's data. See ArrayTrainer."""
        return _measured(self._ask("evaluate", weights, spec, round)[1])

    def _state_of(self, weights: Mapping[str, Floats]) -> StateDict:
        self._state = self._state or StateDict(self._entries, weights)
        return self._state

    def _ask(self, kind: str, weights: dict[str, Floats], spec: TrainSpec, round: int) -> tuple[Any, dict[str, Any]]:
        """Send the app a message. Returns the content of its reply, and the numbers in it by name."""
        from flwr.app import (  # noqa: PLC0415 - an optional package
            DEFAULT_TTL,
            Array,
            ArrayRecord,
            ConfigRecord,
            Message,
            Metadata,
            RecordDict,
        )

        arrays = ArrayRecord({name: Array(array) for name, array in self._state_of(weights).of(weights).items()})
        settings = {"local_epochs": spec.epochs, "batch_size": spec.batch_size}
        settings |= {"server_round": round + 1, "current_round": round + 1}
        newer = {name.replace("_", "-"): value for name, value in settings.items()}
        own = {name: round + 1 if value == _ROUND else value for name, value in self._config.items()}
        config = ConfigRecord({**settings, **newer, "lr": spec.lr, **own})
        content = RecordDict({"arrays": arrays, "config": config})
        for older in ("fitins", "evaluateins"):
            content[f"{older}.parameters"], content[f"{older}.config"] = arrays, config
        node = self._context.node_id
        metadata = Metadata(0, f"{kind} {round + 1}", 0, node, "", str(round + 1), time.time(), DEFAULT_TTL, kind)
        reply = self._app(cast("Any", Message)(content=content, metadata=metadata), self._context)
        if reply.has_error():
            raise ComputeError(f"the Flower app failed: {reply.error.reason}")
        told = values_of(reply.content)
        if told.get("code", 0) != 0:  # of a NumPyClient without this method
            raise ComputeError(f"the Flower app does not {kind}: {told.get('message')}")
        return reply.content, told


def _project(module: Path) -> tuple[Path, dict[str, Any]]:
    """The folder of a Flower project, and the settings of the app in its pyproject.toml, if there is one."""
    folder = module.absolute().parent if module.suffix == ".py" else Path.cwd()
    for project in (folder, folder.parent, Path.cwd()):
        if app := app_table(project):
            return project, dict(flat(app.get("config", {})))
    return folder, {}


def _with_client(client_fn: Callable[..., Any], path: str) -> Callable[..., Any]:
    """A ClientApp whose clients this function makes. Raises ConfigError."""
    from flwr.clientapp import ClientApp  # noqa: PLC0415 - an optional package

    try:
        return ClientApp(client_fn=client_fn)
    except ValueError as error:
        raise ConfigError(
            f"--flower {path!r} is neither a ClientApp nor a function client_fn(context); give one of them"
        ) from error


def _named(state: StateDict, arrays: Mapping[str, Any]) -> Mapping[str, Any]:
    """The arrays of a reply by their names in the state dict. Raises ValueError.

    Only an app that uses none of these names, such as a NumPyClient, has read a list. It returns one in that order.
    """
    names = state.names
    if not arrays.keys().isdisjoint(names):
        return arrays
    if len(names) != len(arrays):
        unsent = (
            f", besides {len(state.unsent)} that no course sends, such as {state.unsent[0]!r}" if state.unsent else ""
        )
        raise ValueError(f"it has {len(arrays)} arrays, and the course sends {len(names)} ({', '.join(names)}){unsent}")
    return dict(zip(names, arrays.values(), strict=True))


def _measured(told: Mapping[str, Any]) -> tuple[int, dict[str, float]]:
    """The number of examples in a reply, which a course needs, and its metrics."""
    count, metrics = measured(told)
    if count is None:
        raise ComputeError("the Flower app returned no number of examples; add 'num-examples' to its metrics")
    return count, metrics
