"""The program of a simulated member: a Python file, or a function."""

import inspect
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pfl.errors import ConfigError, require
from p2pfl.script.simulation.turns import ScriptThread
from p2pfl.system.declarations import signature_of
from p2pfl.terminal.script_file import python_words

__all__ = ["UserScript"]


@dataclass(frozen=True, slots=True)
class UserScript:
    """A file gets its arguments in `sys.argv`, and a function in its call. Raises ConfigError."""

    program: Path | Callable[..., Any]
    arguments: Sequence[Any]
    is_module: bool = False
    """Whether `program` is the name of a module, as after `python -m`."""

    def __post_init__(self) -> None:
        require(not isinstance(self.arguments, str), "arguments is a single text; give a list, such as ['--lr', 0.1]")
        if isinstance(self.program, Path):
            python_words(self.program, is_module=self.is_module)
            return
        try:
            signature_of(self.program).bind(*self.arguments)
        except TypeError as error:
            raise ConfigError(
                f"{self} does not fit arguments= ({error}); it gets only those, and enters `p2pfl.Group()` by itself"
            ) from None

    def __str__(self) -> str:
        if isinstance(self.program, Path):
            return str(self.program)
        return getattr(self.program, "__name__", "the function")

    @property
    def path(self) -> list[str]:
        """The `sys.path` of a file."""
        first = Path.cwd() if self.is_module else Path(str(self)).resolve().parent
        return [str(first), *sys.path]

    def argv(self, index: int | str) -> list[str]:
        """The `sys.argv` of a file. That of a module begins with -m and its name, until the module runs."""
        script = ["-m", str(self)] if self.is_module else [str(Path(str(self)).absolute())]
        return [*script, *(str(word).replace("{rank}", str(index)) for word in self.arguments)]

    def call(self, turns: ScriptThread) -> object:
        """Call a function on its member's thread."""
        assert callable(self.program), "a file has a process of its own"
        result = self.program(*self.arguments)
        return turns.run(lambda: result) if inspect.isawaitable(result) else result
