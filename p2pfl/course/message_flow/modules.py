"""Imports a module that a user names by its path or its dotted name."""

import importlib
import importlib.util
import sys
from pathlib import Path
from types import ModuleType

from p2pfl.errors import ConfigError

__all__ = ["load_module"]


def load_module(path_or_name: str, prefix: str) -> ModuleType:
    """Import `path/to/file.py` or `package.module`. Raises ConfigError if it does not exist, and any error of its code.

    A file gets the module name `prefix` plus its stem, so that it cannot replace a loaded module with the same name.
    """
    path = Path(path_or_name)
    if path.suffix != ".py":
        try:
            return importlib.import_module(path_or_name)
        except ModuleNotFoundError as error:
            if error.name is None or not f"{path_or_name}.".startswith(f"{error.name}."):
                raise  # this module exists, but imports one that does not
            raise ConfigError(
                f"there is no module {path_or_name!r}; give a path that ends in .py, or install it"
            ) from error
    name = prefix + path.stem
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None or not path.is_file():
        raise ConfigError(f"{path} is not a file; give the path of a Python module")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module  # dataclasses look up the types of their fields there
    spec.loader.exec_module(module)
    return module
