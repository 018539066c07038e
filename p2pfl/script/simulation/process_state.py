"""Gives each member of a simulated function its own copy of what Python keeps once for a process."""

import os
import sys
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from p2pfl.compute.modes import ParkedModes
from p2pfl.modules.stateful import access_to, default_generators
from p2pfl.system.users_code import is_users_file

__all__ = ["ProcessState", "ProcessSwitch", "is_users_file", "is_users_module", "is_users_spec"]

_SINGLETONS = ("PartialState", "AcceleratorState", "GradientState")  # of accelerate, and so of Hugging Face's trainer


@dataclass(slots=True, eq=False)
class ProcessState:
    """The state of one member's process, while another member runs."""

    argv: list[str]
    path: list[str]
    folder: str
    environment: dict[str, str]
    modules: dict[str, ModuleType]
    """`__main__`, and the user's own modules that this member has imported."""
    seed: Callable[[], None] | None = None
    """Seeds the default generators; None once the member has run."""
    generators: dict[str, Any] = field(default_factory=dict)
    singletons: dict[str, dict[str, Any]] = field(default_factory=dict)
    torch_modes: ParkedModes | None = None


class ProcessSwitch:
    """Puts one member's state into the process. It swaps only when another member runs."""

    def __init__(self) -> None:
        _load_torch()
        self._shared = set(sys.modules) - {"__main__"}
        self._caller = ProcessState([], [], "", {}, {})
        self._active = self._caller
        self._park()
        if self._caller.torch_modes is not None:
            self._caller.torch_modes.resume()

    def new_state(self, argv: list[str], variables: Mapping[str, str], seed: Callable[[], None]) -> ProcessState:
        """That of a process which the caller has just started."""
        caller = self._caller
        environment = {**caller.environment, **variables}
        state = ProcessState(argv, [*caller.path], caller.folder, environment, {**caller.modules}, seed)
        state.torch_modes = caller.torch_modes and caller.torch_modes.inherited()
        return state

    def activate(self, state: ProcessState) -> None:
        if state is self._active:
            return
        parked = self._park()
        self._active = state
        for name in parked.modules:
            del sys.modules[name]
        sys.modules.update(state.modules)
        sys.argv = state.argv
        sys.path = state.path
        if state.folder != parked.folder:
            os.chdir(state.folder)
        if state.environment != parked.environment:
            _change(os.environ, parked.environment, state.environment)
        for name, shared in _singletons().items():
            shared.clear()
            shared.update(state.singletons.get(name, {}))
        if state.torch_modes is not None:
            state.torch_modes.resume()
        if state.seed is not None:
            state.seed()
            state.seed = None
        for name, generator in default_generators().items():
            if name in state.generators and (access := access_to(generator)) is not None:
                access.write(state.generators[name])

    def close(self) -> None:
        """Give the caller its own state back."""
        self.activate(self._caller)

    def _park(self) -> ProcessState:
        state = self._active
        state.argv = sys.argv
        state.path = sys.path
        state.folder = os.getcwd()  # noqa: PTH109 - paths are slow
        state.environment = os.environ.copy()
        state.modules = self._own_modules(state)
        state.singletons = {name: shared.copy() for name, shared in _singletons().items()}
        if "torch" in sys.modules:
            state.torch_modes = ParkedModes.park()
        accesses = {name: access_to(generator) for name, generator in default_generators().items()}
        state.generators = {name: access.read() for name, access in accesses.items() if access is not None}
        return state

    def _own_modules(self, state: ProcessState) -> dict[str, ModuleType]:
        names = {*state.modules, "__main__"}
        if len(sys.modules) != len(self._shared) + len(names):
            new = sys.modules.keys() - self._shared - names
            if state is not self._caller:
                names.update(name for name in new if is_users_module(sys.modules[name]))
            self._shared = sys.modules.keys() - names
        return {name: sys.modules[name] for name in names if name in sys.modules}


def _load_torch() -> None:
    """Load torch if it is installed. A script that loaded it first would get a generator without our seed."""
    with suppress(ImportError):
        import torch  # noqa: PLC0415 - optional

        if torch.cuda.is_available():
            torch.cuda.init()  # type: ignore[no-untyped-call]  # until then, it keeps only the last member's seed


def is_users_module(module: object) -> bool:
    """See `is_users_file`."""
    spec = getattr(module, "__dict__", {}).get("__spec__")  # a lazy module would load itself for any attribute
    return isinstance(spec, ModuleSpec) and is_users_spec(spec)


def is_users_spec(spec: ModuleSpec) -> bool:
    """See `is_users_file`."""
    if spec.origin is None:  # a folder without __init__.py
        return any(map(is_users_file, spec.submodule_search_locations or ()))
    return bool(spec.origin.endswith(".py")) and is_users_file(spec.origin)


def _singletons() -> dict[str, dict[str, Any]]:
    module = sys.modules.get("accelerate.state")
    states = {name: getattr(getattr(module, name, None), "_shared_state", None) for name in _SINGLETONS}
    return {name: state for name, state in states.items() if isinstance(state, dict)}


def _change(variables: MutableMapping[str, str], before: Mapping[str, str], after: Mapping[str, str]) -> None:
    for name in before.keys() - after.keys():
        del variables[name]
    variables.update(after.items() - before.items())
