"""Brings the caller's code to a sweep's worker that is a new interpreter, and checks that it is the same there.

Functions and classes travel by name, and the worker imports their files again. So a global that the caller has set
since its own import, as under `if __name__ == "__main__":`, would silently have another value in the worker.
"""

from dataclasses import dataclass
from typing import Any

from p2pfl.course.config import Config
from p2pfl.course.permission import reaches
from p2pfl.course.simulation.arguments import ModelChoice, is_module, model_name
from p2pfl.course.tuning.fingerprint import fingerprint
from p2pfl.course.tuning.inputs import code_of
from p2pfl.course.tuning.record import UNKNOWN
from p2pfl.errors import require
from p2pfl.learn.import_path import load_object, name_object, names_object

__all__ = ["SentCode"]


@dataclass(frozen=True, slots=True)
class SentCode:
    """The objects of the calling program that a course names, and the hashes of all its code."""

    objects: dict[str, object]  # by import path
    hashes: dict[str, str]

    @classmethod
    def of(cls, config: Config[Any], model: ModelChoice, data: object) -> SentCode:
        """Raises ConfigError if a worker could not check the code."""
        named = (reach for reach in reaches(config) if reach.is_code and names_object(reach.value))
        objects = {reach.value: load_object(reach.field, reach.value) for reach in named}
        if is_module(model):  # Its path names a closure, which cannot be sent. The worker makes its own.
            objects.pop(config.model.name, None)
        hashes = _hashes(config, data)
        for name, digest in hashes.items():
            require(not digest.startswith(UNKNOWN), f"{name} cannot be checked: {digest.removeprefix(UNKNOWN)}")
        return cls(objects, hashes)

    def install(self, model: ModelChoice) -> None:
        """Give the objects their import paths in a worker."""
        for path, thing in self.objects.items():
            name_object(path.rpartition(":")[2], thing)
        if is_module(model):
            model_name(model)

    def check(self, config: Config[Any], data: object) -> None:
        """Raise ConfigError if this process has other code or other values than the caller."""
        for name, digest in _hashes(config, data).items():
            require(digest == self.hashes[name], f"{name} differs when its file is imported again")


def _hashes(config: Config[Any], data: object) -> dict[str, str]:
    """The examples travel by value, but the class of a torch Dataset does not."""
    return code_of(config) | {"the class of the data": fingerprint(type(data))}
