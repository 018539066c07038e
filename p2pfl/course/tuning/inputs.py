"""Hashes what a trial reads besides its settings, so that a search never mixes results of different data or code."""

from os.path import isfile
from pathlib import Path
from typing import Any

from blake3 import blake3

from p2pfl.course.build import Setup
from p2pfl.course.building.seats import source_of_seat
from p2pfl.course.config import Config, config_of
from p2pfl.course.permission import reaches
from p2pfl.learn.import_path import load_object, source_hash

__all__ = ["code_of", "inputs_of"]


def inputs_of(setup: Setup) -> dict[str, str]:
    """Hashes of the code, the files and the loaded examples of a course, by a name for people."""
    config, found = setup.config, {}
    has_own = config.partition.scheme == "own" or bool(config.nodes)
    specs = {seat: config_of(config, seat).data for seat in (0, *setup.shards)} if has_own else {}
    sources = (source_of_seat(spec, seat) for seat, spec in specs.items())
    named = (reach.value for reach in reaches(config) if isfile(reach.value))  # noqa: PTH113 - Path fails on long texts
    for name in {config.data.source, *config.data.files, *sources, *named, config.model.start} - {""}:
        if (path := Path(name).expanduser()).exists():
            found[name] = _contents(path)
    for reach in (reach for reach in reaches(config) if reach.is_code):
        found[reach.value] = source_hash(reach.value.rpartition(":")[0])
        if reach.is_source:  # the function may read any file
            found |= _examples(setup, reach.value)
    if config.data.source == "in memory":  # so may a torch Dataset
        found |= _examples(setup, "data")
    return found


def _examples(setup: Setup, source: str) -> dict[str, str]:
    config, digest = setup.config, blake3()
    settings = blake3(repr((config.seed, config.data, config.partition, config.topology)).encode())
    for tensor in (setup.dataset.x, setup.dataset.y):
        digest.update(tensor.contiguous().numpy().reshape(-1).view("B").data)
    return {f"the examples of {source} ({settings.hexdigest(3)})": digest.hexdigest()}


def code_of(config: Config[Any]) -> dict[str, str]:
    """Hashes of a course's code as it is loaded now, with the helpers and values that it uses, by a name for people."""
    from p2pfl.course.tuning.fingerprint import fingerprint  # noqa: PLC0415 - loads torch

    return {
        f"{reach.field} {reach.value!r}, or something that it uses,": fingerprint(load_object(reach.field, reach.value))
        for reach in reaches(config)
        if reach.is_code
    }


def _contents(path: Path) -> str:
    """The hash of a file, or of the names and contents of a folder's files."""
    digest = blake3()
    for file in filter(Path.is_file, (path, *sorted(path.rglob("*")))):
        digest.update(bytes(file.relative_to(path))).update_mmap(file)
    return digest.hexdigest()
