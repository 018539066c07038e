"""Lets a client that was written for Flower (https://flower.ai) take part in a course, unchanged.

The app gets the messages that a Flower server would send, and its replies become the updates and scores of a client.
Each message has its weights and settings under all names that Flower has used: `arrays` and `config` for functions over
messages, `fitins` and `evaluateins` for a NumPyClient.
"""

from __future__ import annotations

import re
import sys
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import numpy as np

from p2pfl.errors import ComputeError, ConfigError, MissingPackage, pip_install
from p2pfl.learn.arrays import Floats
from p2pfl.learn.import_path import load_callable
from p2pfl.learn.specs import TrainSpec

__all__ = ["FlowerApp", "read_settings"]

_SETTING = re.compile(r"""([\w.-]+)\s*=\s*("[^"]*"|'[^']*'|[^\s"']+)""")
_COUNTER = "num_batches_tracked"  # which a course leaves out, but the state dict of a torch model has
_EXAMPLES = ("num-examples", "num_examples")
_LOSS = ("train_loss", "train-loss", "eval_loss", "eval-loss", "loss")
_ACCURACY = ("eval_acc", "eval-acc", "eval_accuracy", "eval-accuracy", "accuracy", "acc")


class FlowerApp:
    """A Flower app as the two functions that an ArrayTrainer calls, `fit` and `score`."""

    def __init__(self, path: str, run_config: Sequence[str] = (), node_config: Sequence[str] = ()) -> None:
        """`path`: a ClientApp or a client_fn, as ./app.py:name or package.module:name. `run_config`, `node_config`:
        lines of settings for the app's context, such as "local-epochs=3".

        Raises ConfigError if there is no such app, MissingPackage without flwr.
        """
        try:
            from flwr.app import Context, RecordDict  # noqa: PLC0415 - an optional package
            from flwr.clientapp import ClientApp  # noqa: PLC0415
        except ImportError as error:
            raise MissingPackage("--flower", pip_install("flwr>=1.40")) from error
        own, node = read_settings("--run-config", run_config), read_settings("--node-config", node_config)
        project, settings = _project(Path(path.rpartition(":")[0]))
        if str(project) not in sys.path:
            sys.path.insert(0, str(project))  # the app imports its own modules, as it does with Flower
        found = load_callable("--flower", path)
        self._app: Callable[..., Any] = found if isinstance(found, ClientApp) else _with_client(found, path)
        self._context = Context(0, 0, node, RecordDict(), {**settings, **own})
        self._counters: dict[str, Any] = {}

    def enter(self, seat: int, clients: int) -> None:
        """Tell the app its place among the clients, from 0, unless its user has chosen one."""
        place = {"partition-id": seat - 1, "num-partitions": clients}
        self._context.node_id = seat
        self._context.node_config = {**place, **self._context.node_config}

    def fit(self, weights: dict[str, Floats], spec: TrainSpec, round: int) -> tuple[dict[str, Any], int, float | None]:
        """Train a client for one round. See ArrayTrainer."""
        content, told = self._ask("train", weights, spec, round)
        records = list(content.array_records.values())
        if len(records) != 1:
            raise ComputeError(f"the Flower app returned {len(records)} records of arrays; it must return one")
        trained = _named(_in_state_order(weights), records[0].to_numpy_ndarrays())
        self._counters = {name: trained.pop(name) for name in list(trained) if name not in weights}
        return trained, int(_first(told, _EXAMPLES, "number of examples")), _first(told, _LOSS)

    def score(self, weights: dict[str, Floats]) -> tuple[int, dict[str, float]]:
        """Evaluate a model on the client's data. See ArrayTrainer."""
        _, told = self._ask("evaluate", weights, TrainSpec(), 0)
        count = int(_first(told, _EXAMPLES, "number of examples"))
        usual = {"loss": _first(told, _LOSS), "accuracy": _first(told, _ACCURACY)}
        known = {*_LOSS, *_ACCURACY, *_EXAMPLES, "code", "message"}
        others = {name: value for name, value in told.items() if name not in known and isinstance(value, (int, float))}
        return count, others | {name: value for name, value in usual.items() if value is not None}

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

        arrays = ArrayRecord(
            {
                name: Array(np.ascontiguousarray(weights[name]) if name in weights else self._counter(name))
                for name in _in_state_order(weights)
            }
        )
        settings = {"server_round": round + 1, "local_epochs": spec.epochs, "batch_size": spec.batch_size}
        newer = {name.replace("_", "-"): value for name, value in settings.items()}
        config = ConfigRecord({**settings, **newer, "lr": spec.lr})
        content = RecordDict({"arrays": arrays, "config": config})
        for older in ("fitins", "evaluateins"):
            content[f"{older}.parameters"], content[f"{older}.config"] = arrays, config
        node = self._context.node_id
        metadata = Metadata(0, f"{kind} {round + 1}", 0, node, "", str(round + 1), time.time(), DEFAULT_TTL, kind)
        reply = self._app(cast("Any", Message)(content=content, metadata=metadata), self._context)
        if reply.has_error():
            raise ComputeError(f"the Flower app failed: {reply.error.reason}")
        records = (*reply.content.config_records.values(), *reply.content.metric_records.values())
        told = {name: value for record in records for name, value in record.items()}
        if told.get("code", 0) != 0:  # of a NumPyClient without this method
            raise ComputeError(f"the Flower app does not {kind}: {told.get('message')}")
        return reply.content, told

    def _counter(self, name: str) -> Any:
        return self._counters.get(name, np.zeros((), np.int64))


def read_settings(option: str, lines: Sequence[str]) -> dict[str, Any]:
    """Read settings as Flower's command line has them. Raises ConfigError.

    >>> read_settings("--run-config", ["local-epochs=3 data='a b.csv'", "debug=true"])
    {'local-epochs': 3, 'data': 'a b.csv', 'debug': True}
    """
    found = {}
    for line in lines:
        if _SETTING.sub("", line).strip():
            raise ConfigError(f"{option} is {line!r}; write settings as name=value, with quotes around spaces")
        for name, value in _SETTING.findall(line):
            try:
                found[name] = tomllib.loads(f"value = {value}")["value"]
            except tomllib.TOMLDecodeError:
                found[name] = value
    return found


def _project(module: Path) -> tuple[Path, dict[str, Any]]:
    """The folder of a Flower project, and the settings of the app in its pyproject.toml, if there is one."""
    folder = module.absolute().parent if module.suffix == ".py" else Path.cwd()
    for project in (folder, folder.parent, Path.cwd()):
        if (project / "pyproject.toml").is_file():
            tables = tomllib.loads((project / "pyproject.toml").read_text("utf-8"))
            app = tables.get("tool", {}).get("flwr", {}).get("app", {})
            if app:
                return project, dict(_flat(app.get("config", {})))
    return folder, {}


def _flat(tables: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in tables.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


def _with_client(client_fn: Callable[..., Any], path: str) -> Callable[..., Any]:
    """A ClientApp whose clients this function makes. Raises ConfigError."""
    from flwr.clientapp import ClientApp  # noqa: PLC0415 - an optional package

    try:
        return ClientApp(client_fn=client_fn)
    except ValueError as error:
        raise ConfigError(
            f"--flower {path!r} is neither a ClientApp nor a function client_fn(context); give one of them"
        ) from error


def _in_state_order(weights: Mapping[str, object]) -> list[str]:
    """The names of the arrays in the order of a torch state dict.

    A course has the running statistics of all layers at the end. A state dict has them after the layer's weights, with
    a counter.

    >>> _in_state_order(dict.fromkeys(["a.weight", "b.weight", "a.running_mean", "a.running_var"]))
    ['a.weight', 'a.running_mean', 'a.running_var', 'a.num_batches_tracked', 'b.weight']
    """
    layers: dict[str, list[str]] = {}
    for name in weights:
        layers.setdefault(name.rpartition(".")[0], []).append(name)
    for layer, names in layers.items():
        if names[-1].endswith(".running_var"):
            names.append(f"{layer}.{_COUNTER}")
    return [name for names in layers.values() for name in names]


def _named(names: Sequence[str], arrays: Sequence[Any]) -> dict[str, Any]:
    if len(names) != len(arrays):
        raise ComputeError(
            f"the Flower app returned {len(arrays)} arrays, and the course's model has {len(names)} "
            f"({', '.join(names)}); name the app's own model in the course file, as model.name = './task.py:Net'"
        )
    return dict(zip(names, arrays, strict=True))


def _first(told: Mapping[str, Any], names: Sequence[str], needed: str = "") -> Any:
    """The value with the first of these names that there is. `needed`: what it is, if the app must tell it."""
    found = next((told[name] for name in names if name in told), None)
    if found is None and needed:
        raise ComputeError(f"the Flower app returned no {needed}; add {names[0]!r} to its metrics")
    return found
