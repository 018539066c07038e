"""The files that make up a site's script, and their digest."""

import hashlib
import importlib.util
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path

from msgspec import Struct

from p2pfl.errors import ConfigError, require

__all__ = ["JOB_MARK", "ProjectReader", "ScriptProject", "digest_of_file", "locate_module"]

JOB_MARK = "{job}"
"""Stands for the first 8 characters of a job's id in a site's own arguments."""
# A service looks for edits on its event loop. These limits keep a look short, also the first one.
_MOST_WATCHED = 5_000  # folders and covered files, each of which costs a `stat` in each look
_MOST_ENTRIES = 200_000  # of any kind; a folder is listed again only when it has changed
_MOST_BYTES = 100_000_000  # of the covered files; a file is read again only when it has changed
_SETTLED_SECONDS = 2.0  # the coarsest clock of a file system; within one tick, a second edit leaves no trace
_NOT_OWN_CODE = {"__pycache__", "site-packages"}
_MARKS_OF_ENVIRONMENTS = {"pyvenv.cfg", "conda-meta"}
_CURE = 'list the folders without code, as in exclude = ["data"], or move the code into a folder of its own'


class ScriptProject(Struct, frozen=True):
    """Says which files a script's digest covers. All paths are absolute and normalized."""

    file: str
    root: str
    """The Python files in and below this folder count."""
    named: tuple[str, ...] = ()
    """Further files, and folders whose files all count."""
    excluded: tuple[str, ...] = ()
    """Files and folders that do not count. `JOB_MARK` in them stands for any job."""


def digest_of_file(file: Path) -> str:
    """The SHA-256 of a file; empty if it cannot be read, as while an editor saves it."""
    try:
        return hashlib.sha256(file.read_bytes()).hexdigest()
    except OSError:
        return ""


def locate_module(module: str, home: Path) -> tuple[Path, Path]:
    """The file that `python -m` would run in `home`, and the folder of its project. Raises ConfigError.

    Nothing is imported, since the site's code must not run in the service.
    """
    top, *below = module.split(".")
    spec = PathFinder.find_spec(top, [str(home), *sys.path]) or importlib.util.find_spec(top)
    if spec is not None and not below and spec.origin == str(home / f"{top}.py"):
        return Path(spec.origin), home
    packages = spec.submodule_search_locations if spec is not None else None
    for package in map(Path, packages or ()):
        place = package.joinpath(*below)
        for file in filter(Path.is_file, (place / "__main__.py", place.with_suffix(".py"))):
            return file, home if package.parent == home else package
    raise ConfigError(f"the module {module} is neither in {home} nor in an installed package; correct module")


@dataclass(frozen=True, slots=True)
class _Listing:
    """The names in a folder, without hidden ones."""

    folders: list[str]
    files: list[str]
    python_files: list[str]
    is_environment: bool


def _listing_of(folder: str) -> _Listing:
    folders: list[str] = []
    files: list[str] = []
    try:
        with os.scandir(folder) as entries:
            for entry in entries:
                if entry.name.startswith(".") or entry.name in _NOT_OWN_CODE:
                    continue
                if entry.is_dir():
                    folders.append(entry.name)
                elif entry.is_file():
                    files.append(entry.name)
                if len(folders) + len(files) > _MOST_ENTRIES:  # enough to refuse the project
                    break
    except PermissionError:  # as for lost+found; Python cannot import from such a folder either
        return _Listing([], [], [], is_environment=False)
    python_files = [name for name in files if name.endswith(".py")]
    is_environment = not _MARKS_OF_ENVIRONMENTS.isdisjoint((*folders, *files))
    return _Listing(sorted(folders), files, python_files, is_environment)


def _content_digest(file: str) -> str:
    return hashlib.sha256(Path(file).read_bytes()).hexdigest()


class _UntilChanged[ValueT]:
    """Remembers what a function has read from each path, until that path changes."""

    def __init__(self, read: Callable[[str], ValueT]) -> None:
        self._read = read
        self._known: dict[str, tuple[tuple[int, ...], ValueT]] = {}

    def of(self, path: str, status: os.stat_result) -> ValueT:
        stamp = (status.st_mtime_ns, status.st_ctime_ns, status.st_size, status.st_ino)
        if path in self._known and self._known[path][0] == stamp:
            return self._known[path][1]
        is_settled = abs(time.time() - max(status.st_mtime, status.st_ctime)) > _SETTLED_SECONDS
        value = self._read(path)
        if is_settled:
            self._known[path] = (stamp, value)
        return value


class ProjectReader:
    """Reads the digests of a project. A further look reads only the folders and files that have changed."""

    def __init__(self, project: ScriptProject) -> None:
        self.project = project
        patterns = (re.escape(path).replace(re.escape(JOB_MARK), "[0-9a-f]{8}") for path in project.excluded)
        self._is_excluded = re.compile("|".join(patterns)).fullmatch
        self._listings = _UntilChanged(_listing_of)
        self._digests = _UntilChanged(_content_digest)

    def digest(self) -> str:
        """The digest of the whole project. Raises ConfigError."""
        others = self._digests_by_path()
        of_script = others.pop(self.project.file)
        if not others:  # so that `sha256sum` gives the digest of a script of one file
            return of_script
        # The script's own name is left out, since each site chooses its `path`.
        lines = [of_script, *(f"{digest} {name}" for name, digest in self._by_name(others).items())]
        return hashlib.sha256(os.fsencode("\0".join(lines))).hexdigest()

    def file_digests(self) -> dict[str, str]:
        """The SHA-256 of each covered file, by its path from the project's folder. Raises ConfigError."""
        return self._by_name(self._digests_by_path())

    def _by_name(self, digests: Mapping[str, str]) -> dict[str, str]:
        root = self.project.root
        by_name = {}
        for path, digest in digests.items():
            name = path[len(root) + 1 :] if path.startswith(root + os.sep) else os.path.relpath(path, root)
            by_name[name.replace(os.sep, "/")] = digest
        return dict(sorted(by_name.items()))

    def _digests_by_path(self) -> dict[str, str]:
        digests = {}
        size = 0
        try:
            for file in self._covered_files():
                status = os.stat(file)  # noqa: PTH116 - a Path would double the time of a look
                size += status.st_size
                if size > _MOST_BYTES:
                    raise ConfigError(f"its code has over {_MOST_BYTES // 10**6} MB with {file}; list no data in files")
                digests[file] = self._digests.of(file, status)
        except OSError as error:
            raise ConfigError(f"{error.filename} cannot be read ({error.strerror}); correct its path") from error
        return digests

    def _covered_files(self) -> list[str]:
        project = self.project
        named_folders = [path for path in project.named if Path(path).is_dir()]
        files = {project.file, *project.named}.difference(named_folders)
        folders = entries = 0
        for top in (project.root, *named_folders):
            for folder, listing in self._walk(top):
                names = listing.files if top in named_folders else listing.python_files
                folders += 1
                entries += len(listing.folders) + len(listing.files)
                require(entries <= _MOST_ENTRIES, f"{top} holds over {_MOST_ENTRIES} files, as in {folder}; {_CURE}")
                paths = (folder + os.sep + name for name in names)
                files.update(path for path in paths if not self._is_excluded(path))
                if folders + len(files) > _MOST_WATCHED:
                    raise ConfigError(f"{top} holds over {_MOST_WATCHED} folders and files of code; {_CURE}")
        return sorted(files)

    def _walk(self, top: str) -> Iterator[tuple[str, _Listing]]:
        """The folders that count. Links are followed, as imports follow them."""
        seen = set()  # a link may lead in a circle
        waiting = [top]
        while waiting:
            folder = waiting.pop()
            try:
                status = os.stat(folder)  # noqa: PTH116 - as above
                listing = self._listings.of(folder, status)
            except FileNotFoundError:  # a running script has just removed it
                continue
            if (status.st_dev, status.st_ino) in seen or (listing.is_environment and folder != top):
                continue
            seen.add((status.st_dev, status.st_ino))
            yield folder, listing
            below = (folder + os.sep + name for name in listing.folders)
            waiting.extend(path for path in below if not self._is_excluded(path))
