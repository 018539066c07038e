"""`python -m p2pfl.node` that tells on stderr, once it can be reached, what no peer may bring it to do.

It unpickles nothing, runs no code but what is installed, starts no process, and writes nowhere but in its own folder.
"""

import annotationlib
import collections
import dataclasses
import inspect
import os
import sys
import traceback
import typing
from pathlib import Path
from types import CodeType

import p2pfl.cli.node
import p2pfl.course.hosting.model_run  # noqa: F401 - with torch, whose import runs generated code
from p2pfl.cli.main import run
from p2pfl.course.catalogue import ALGORITHMS

ROOTS = (sys.prefix, sys.base_prefix, str(Path(__file__).parents[2]))
# They evaluate the annotations of installed classes when those are first needed.
ANNOTATIONS = (annotationlib.__file__, inspect.__file__, typing.__file__)
# They write the methods of a class, also in a module that is loaded late.
GENERATORS = (collections.__file__, dataclasses.__file__)
STARTS = ("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn", "os.fork", "os.forkpty")


def watch(home: Path) -> None:
    """`home`: where the node may write."""
    assert all(ALGORITHMS.values())  # imports all algorithms, which runs generated code, too
    reachable = False

    def hook(event: str, arguments: tuple[object, ...]) -> None:
        nonlocal reachable
        reachable = reachable or event == "socket.bind"
        if reachable and (told := _offence(event, arguments, home)):
            os.write(2, f"audit: {event} {told}\n".encode())

    sys.dont_write_bytecode = True
    sys.addaudithook(hook)


def _is_loading_installed_module() -> bool:
    modules = (frame for frame, _ in traceback.walk_stack(None) if frame.f_code.co_name == "<module>")
    innermost = next(modules, None)  # a thread has none
    if innermost is None or innermost.f_globals["__name__"] == "__main__":
        return False
    return innermost.f_code.co_filename.startswith(ROOTS)


def _offence(event: str, arguments: tuple[object, ...], home: Path) -> str:
    """What was done that must not be; empty for all else."""
    if event == "exec":
        code = arguments[0]
        assert isinstance(code, CodeType)
        asker = sys._getframe(2).f_code.co_filename
        if code.co_filename.startswith(ROOTS) or asker in ANNOTATIONS:
            return ""
        return "" if asker in GENERATORS and _is_loading_installed_module() else f"{code} for {asker}"
    if event == "open":
        path, _, flags = arguments
        writes = isinstance(flags, int) and flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)
        if not writes or isinstance(path, int) or path == os.devnull:
            return ""
        place = Path(os.fsdecode(path)).absolute()
        return "" if place.is_relative_to(home) else str(place)
    return repr(arguments) if event == "pickle.find_class" or event in STARTS else ""


if __name__ == "__main__":
    os.chdir(Path(sys.argv[sys.argv.index("--runs") + 1]).parent)  # a hub keeps its removals in its working folder
    watch(Path.cwd())
    run(["node", *sys.argv[1:]])
