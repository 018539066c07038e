"""Makes the two source trees that are compared: equal copies in a temporary folder, with compiled bytecode."""

import compileall
import shutil
import subprocess
from pathlib import Path

RELEASE = "f7fb6bae"
"""The commit of the last release."""
ROOT = Path(__file__).parents[3]
_PARTS = ("p2pfl", "examples", "topologies")


class BenchError(Exception):
    """A measurement is impossible. The text says why."""


def export(source: str, target: Path, repository: Path = ROOT) -> Path:
    """Put the code of a folder, or of a revision in `repository`, into the new folder `target`."""
    target.mkdir()
    if Path(source, "p2pfl").is_dir():
        for part in _PARTS:
            shutil.copytree(Path(source, part), target / part, ignore=shutil.ignore_patterns("__pycache__"))
    else:
        subprocess.run(["tar", "-x", "-C", target], input=_archive(source, repository), check=True)
    compileall.compile_dir(target / "p2pfl", quiet=1)
    return target


def _archive(revision: str, repository: Path) -> bytes:
    command = ["git", "-C", str(repository), "archive", "--end-of-options", revision, *_PARTS]
    try:
        return subprocess.run(command, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise BenchError(
            f"--release: {revision} is neither a checkout of p2pfl nor a commit in this folder's git history; "
            "use a full clone (git fetch --unshallow), or give the folder of a release"
        ) from error
