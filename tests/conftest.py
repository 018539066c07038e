"""Async tests run on virtual time, except those that use real sockets, which run one after the other."""

import asyncio
import fcntl
import gc
import logging
import os
import random
import secrets
import signal
import sys
import tempfile
from collections.abc import Callable, Generator, Iterator, Mapping
from pathlib import Path
from types import ModuleType

import hypothesis
import pytest

from p2pfl.sim.loop import VirtualLoop
from p2pfl.system.users_code import is_users_file
from tests.parts import PARTS, Share
from tests.preloaded import STARTERS, forking, forking_workers
from tests.sweeps import further_pairings
from tests.times import Recorder

os.environ.setdefault("OMP_NUM_THREADS", "1")  # torch's default, a thread for each core, makes small models slow
os.environ.setdefault("MKL_CBWR", "AUTO")  # as p2pfl.learn.arithmetic says it, without an import of torch for all tests
# Hosts that tests start keep their privacy ledgers here, and never where the user has theirs.
os.environ["XDG_DATA_HOME"] = _DATA_HOME = f"{tempfile.gettempdir()}/p2pfl-tests-{os.getpid()}"
_MODULES_OF_A_LIBRARY = 30
_UNTIMED = {"deadline": None, "suppress_health_check": [hypothesis.HealthCheck.too_slow]}  # a host may be busy
hypothesis.settings.register_profile("thorough", max_examples=100, derandomize=False, **_UNTIMED)
hypothesis.settings.register_profile("quick", max_examples=25, derandomize=True, **_UNTIMED)
hypothesis.settings.load_profile("quick")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=PARTS, help="run only one part of the tests; see tests/parts.py")
    parser.addoption("--record-times", action="store_true", help="store the times by which CI chooses its cases")
    parser.addoption("--share", metavar="K/N", help="divide the files into N shares, and run only the K-th")


def pytest_configure(config: pytest.Config) -> None:
    if part := config.getoption("--part"):
        config.pluginmanager.register(PARTS[part]())
    if share := config.getoption("--share"):
        config.pluginmanager.register(Share(share))
    if config.getoption("--record-times"):
        config.pluginmanager.register(Recorder())


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """One more than there are cores, because the worker with the real sockets mostly waits. Few quick tests do."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return cores if config.getoption("--part") == "quick" else cores + 1


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Imports make many objects and little garbage, so the garbage collector pauses meanwhile."""
    sys.modules["triton"] = None  # as with torch for CPUs; at the exit, it would print its frozen objects as leaks
    # torch for CUDA then misses it, and would warn in whichever test loads this module first.
    logging.getLogger("torch.utils.flop_counter").addFilter(lambda record: "triton not found" not in str(record.msg))
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(50_000)  # so do the libraries that tests import later
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """In a fresh clone, one worker compiles a file and its imports. The others wait, and read the byte code."""
    if sys.dont_write_bytecode or not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        name = f"{collector.path.stem}.{sys.implementation.cache_tag}-pytest-{pytest.__version__}.pyc"
        if (collector.path.parent / "__pycache__" / name).exists():
            fcntl.flock(file, fcntl.LOCK_UN)
        try:
            return (yield)
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # a child that an import has forked would keep the lock


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Carry out the mark `pairings`."""
    cases = yield
    if isinstance(cases, list) and cases and cases[0].get_closest_marker("pairings"):
        for case in further_pairings(cases):
            case.add_marker("full")
    return cases


@pytest.fixture(scope="module", autouse=True)
def frozen_objects() -> None:
    """Hide what is there so far from the garbage collector. Each of its full runs would take a second otherwise."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def frozen_libraries() -> Iterator[None]:
    """Hide a library that a test has loaded, too. Each loop of a script searches all objects that are not hidden."""
    before = len(sys.modules)
    yield
    if len(sys.modules) > before + _MODULES_OF_A_LIBRARY:
        gc.collect()
        gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def reserved_ports() -> Iterator[None]:
    from tests.end_to_end.process import RESERVED_PORTS  # not at the top: it copies the environment that is set here

    with RESERVED_PORTS:
        yield


class _SysOfScript:
    """`sys`, without the tests and the libraries that are loaded so far."""

    def __init__(self) -> None:
        files = {name: getattr(module, "__dict__", {}).get("__file__") for name, module in sys.modules.copy().items()}
        own = {name for name, file in files.items() if isinstance(file, str) and is_users_file(file)}
        self._hidden = {name for name in files if name not in own or name.startswith("tests.")} - {"__main__"}

    @property
    def modules(self) -> dict[str, ModuleType]:
        loaded = sys.modules.copy()
        return {name: loaded[name] for name in sorted(loaded.keys() - self._hidden)}

    def __getattr__(self, name: str) -> object:
        return getattr(sys, name)


@pytest.fixture(scope="module", autouse=True)
def without_tests_as_sources() -> Iterator[None]:
    """A group checks and stores the user's modules at each start. It would take over a thousand tests for those."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("p2pfl.script.loop.sources.sys", _SysOfScript())
        yield


@pytest.fixture(scope="session", autouse=True)
def repeatable_examples() -> Iterator[None]:
    """Hypothesis also draws constants from all loaded modules, so even a seeded test depends on those before it."""
    with pytest.MonkeyPatch.context() as patch:
        # Its check that somebody holds its generator cannot see objects that `frozen_objects` has hidden.
        patch.setattr("hypothesis.internal.entropy.FREE_THREADED_CPYTHON", True)
        if hypothesis.settings().derandomize:
            patch.setattr("hypothesis.internal.conjecture.providers.is_local_module_file", lambda path: False)
        yield


@pytest.fixture(autouse=True)
def repeatable_secrets(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Noise that protects is drawn from the operating system. What a test says of it would fail in one run of many,
    and in no other; so each test draws the same at every run.
    """
    draw = random.Random(request.node.nodeid).randbytes
    monkeypatch.setattr(secrets, "token_bytes", lambda size=None: draw(size or secrets.DEFAULT_ENTROPY))


@pytest.fixture(autouse=True)
def unused_models() -> None:
    """A client refuses a model that it has given a sum from in any run. Many tests begin with the same one."""
    for record in Path(_DATA_HOME, "p2pfl", "privacy").glob("*.sums"):
        record.unlink()


@pytest.fixture(scope="module", autouse=True)
def without_threads_of_jax(request: pytest.FixtureRequest) -> Iterator[None]:
    """Once JAX computes in a worker, each later test that forks fails there. So let the guilty file fail instead."""

    def has_threads() -> bool:
        return bool(getattr(sys.modules.get("jax._src.xla_bridge"), "_backends", None))

    is_exempt = has_threads() or not request.path.match("test_*.py")
    yield
    assert is_exempt or not has_threads(), "this file computes with JAX; do that in a process of its own"


@pytest.fixture(autouse=True)
def enabled_logging() -> None:
    """Programs that tests run in this process may turn logging off. The tests that follow read it."""
    logging.disable(logging.NOTSET)


@pytest.fixture(autouse=True)
def preloaded_python(request: pytest.FixtureRequest) -> Iterator[None]:
    """See preloaded.py."""
    mark = request.node.get_closest_marker("preloaded")
    if mark is None:
        yield
        return
    with forking(*mark.args, **mark.kwargs):
        yield


@pytest.fixture
def ctrl_c() -> Iterator[None]:
    """Let SIGINT raise KeyboardInterrupt. A shell lets its background jobs ignore the signal."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def preloaded_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """The workers of `tune` and `fuzz` are forked from a Python that has only imported modules, which saves seconds.

    They share no memory with the test. Their environment is that of the first test with this fixture.
    """
    for module in STARTERS:
        monkeypatch.setattr(f"{module}.spawning", forking_workers)


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """The one loop that an async test runs on. pytest-asyncio wants a mapping from each hook, never None."""
    if item.get_closest_marker("sockets"):
        return {"stock": asyncio.SelectorEventLoop}
    return {"virtual": VirtualLoop}


@pytest.hookimpl(tryfirst=True)  # older versions of xdist read the groups in the same hook
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Tests with real sockets wait for real time: two at once would make each other late. So one worker has them all.

    `sockets(patient=True)` is for those that can bear it. The other tests of a file stay together, so that its fixtures
    and imports are paid for once. Sweeps are spread over all workers.
    """
    for item in items:
        marker = item.get_closest_marker("sockets")
        if marker is not None and not marker.kwargs.get("patient"):
            item.add_marker(pytest.mark.xdist_group("sockets"))
        elif not (item.get_closest_marker("xdist_group") or item.get_closest_marker("full")):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))


@pytest.fixture(autouse=True)
def _fresh_compiler():
    """torch.compile remembers the frames that it has given up, and would compile other ones in a later test."""
    frames = sys.modules.get("torch._dynamo.convert_frame")
    if frames is not None and frames.input_codes.seen:
        sys.modules["torch"].compiler.reset()
