"""The programs that round_cost.py measures. Each reads its own counters once in a round. Linux only.

This module loads p2pfl only where it is measured, so that hivemind's Python can run it too.
"""

import argparse
import asyncio
import gc
import json
import math
import os
import re
import shutil
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch

from tests.benchmarks.shapes import RandomSteps, module_of

_CHANGE = 1e-3  # of each weight in a round of a course, times 1 to 4
_BYTES_ACKED = struct.Struct("=120xQ")  # in the kernel's tcp_info
_TICK_SECONDS = 0.01
_CLOCK_RATE = os.sysconf("SC_CLK_TCK")


def _bytes_in(process: int | str, field: str) -> int:
    status = Path(f"/proc/{process}/status").read_text("utf-8", "replace")
    return 1024 * int(re.search(rf"{field}:\s*(\d+)", status)[1])


def _descendants(process: int) -> list[int]:
    children = []
    for thread in Path(f"/proc/{process}/task").iterdir():
        with suppress(OSError):  # the thread has ended
            children += map(int, (thread / "children").read_text("ascii").split())
    return [each for child in children for each in (child, *_descendants(child))]


class Meter:
    """Appends the counters of this process to marks.jsonl; see `round_cost.Program`."""

    def __init__(self) -> None:
        self._baseline: int | None = None
        self._fsyncs = 0
        self._training = 0.0  # CPU seconds
        self._is_watching = False
        self._hold = 0.0
        self._acknowledged: dict[str, int] = {}  # bytes, by socket; closed ones stay

    def begin(self) -> None:
        """Call this when the libraries are loaded, and before the first model is made."""
        if self._baseline is not None:
            return
        self._baseline = _bytes_in("self", "VmRSS")
        os.fsync = self._counted(os.fsync)
        os.fdatasync = self._counted(os.fdatasync)

    @contextmanager
    def training(self) -> Iterator[None]:
        """Leave the CPU time of the block out of the counters."""
        began = time.thread_time()
        yield
        self._training += time.thread_time() - began

    def ignore_holds(self) -> None:
        """Set no timers, since they cost CPU time only in programs with an event loop."""
        self._is_watching = True

    def _counted(self, sync: Callable[[int], None]) -> Callable[[int], None]:
        def counted(file: int) -> None:
            self._fsyncs += 1
            sync(file)

        return counted

    def _watch_loops(self) -> None:
        for each in gc.get_objects():  # a course's training runs in a thread, and is not told of the loop
            if issubclass(type(each), asyncio.AbstractEventLoop) and each.is_running():
                each.call_soon_threadsafe(self._tick, None)

    def _tick(self, before: float | None) -> None:
        """A timer is as late as the loop is held. In CPU time, other processes do not count."""
        now = time.thread_time()
        if before is not None:
            self._hold = max(self._hold, now - before)
        asyncio.get_running_loop().call_later(_TICK_SECONDS, self._tick, now)

    def _sent(self) -> int:
        for file in Path("/proc/self/fd").iterdir():
            with suppress(OSError):  # closed meanwhile, or not TCP
                if (name := str(file.readlink())).startswith("socket:"):
                    with socket.fromfd(int(file.name), socket.AF_INET, socket.SOCK_STREAM) as twin:
                        info = twin.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.size)
                    (self._acknowledged[name],) = _BYTES_ACKED.unpack(info)
        return sum(self._acknowledged.values())

    def _sent_by(self, processes: Iterable[int]) -> int:
        """Only `ss`, of iproute2, tells the bytes of another process's connections."""
        listing = subprocess.run(["ss", "-HOtinp"], capture_output=True, text=True, check=True).stdout
        owners = [f"pid={process}," for process in processes]
        for line in listing.splitlines():
            if any(owner in line for owner in owners) and (found := re.search(r"bytes_acked:(\d+)", line)):
                self._acknowledged[" ".join(line.split()[3:5])] = int(found[1])
        return sum(self._acknowledged.values())

    def mark(self, **more: float) -> None:
        """Note the counters of a program that is one process, with further figures."""
        if not self._is_watching:
            self._is_watching = True
            self._watch_loops()
        row = self._counters() | {"fsyncs": self._fsyncs, "sent": self._sent(), "baseline": self._baseline} | more
        if self._hold:
            row["hold"] = self._hold
        self._hold = 0.0
        self._append(row)

    def mark_family(self) -> None:
        """Note the counters of a program with further processes. Memory that they share with it counts once."""
        row = self._counters()
        descendants = _descendants(os.getpid())
        for process in descendants:
            fields = Path(f"/proc/{process}/stat").read_text("utf-8", "replace").rpartition(")")[2].split()
            user, kernel = (int(ticks) / _CLOCK_RATE for ticks in fields[11:13])
            row["cpu"] += user + kernel
            row["kernel"] += kernel
            row["peak"] += _bytes_in(process, "VmHWM") - _bytes_in(process, "RssShmem")
        if shutil.which("ss"):
            row["sent"] = self._sent_by(descendants)
        self._append(row)

    def _counters(self) -> dict[str, float]:
        written = re.search(r"^write_bytes: (\d+)", Path("/proc/self/io").read_text("ascii"), re.MULTILINE)[1]
        return {
            "wall": time.time(),
            "cpu": time.process_time() - self._training,
            "kernel": os.times().system,
            "disk": int(written),
            "peak": _bytes_in("self", "VmHWM"),
            "resident": _bytes_in("self", "VmRSS"),
        }

    def _append(self, row: dict[str, float]) -> None:
        with Path("marks.jsonl").open("a", encoding="utf-8") as file:
            print(json.dumps(row), file=file)


METER = Meter()


class Layers(torch.nn.Module):
    """About so many weights: one tensor, or square layers with their biases and norms."""

    def __init__(self, weights: int, layers: int) -> None:
        super().__init__()
        METER.begin()
        if not layers:
            seeded = torch.Generator().manual_seed(0)  # sites must agree on a bare parameter
            self.flat = torch.nn.Parameter(torch.empty(weights).normal_(0, 0.02, generator=seeded))
            return
        width = math.isqrt(weights // layers)
        self.linears = torch.nn.ModuleList(torch.nn.Linear(width, width) for _ in range(layers))
        self.norms = torch.nn.ModuleList(torch.nn.LayerNorm(width) for _ in range(layers))

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return images.flatten(1) @ next(self.parameters()).flatten()[:640].view(64, 10)


def fit(params: torch.Tensor, shard: Sized, seed: int) -> tuple[torch.Tensor, int, float]:
    """The training of a course."""
    METER.mark()
    with METER.training():
        params.add_(_CHANGE * (1 + seed % 4))
    return params, len(shard), 1.0


@dataclass(frozen=True, slots=True)
class Case:
    """One of the models that a program averages in turn."""

    number: int
    model: Callable[[], torch.nn.Module]
    bits: int


def _pretrained(folder: str) -> torch.nn.Module:
    from transformers import AutoModel

    METER.begin()
    return AutoModel.from_pretrained(folder)


def _cases(options: argparse.Namespace) -> list[Case]:
    if options.shapes:
        shapes = enumerate(word.split(":") for word in options.shapes)
        return [Case(number, partial(module_of, shape, options.scale), int(bits)) for number, (shape, bits) in shapes]
    if options.pretrained:
        return [Case(0, partial(_pretrained, options.pretrained), options.bits)]
    return [Case(0, partial(Layers, options.weights, options.layers), options.bits)]


def _steps(tensors: Iterable[torch.Tensor], options: argparse.Namespace) -> RandomSteps:
    return RandomSteps(tensors, options.seat, len(options.addresses))


def _train(steps: RandomSteps) -> None:
    with METER.training():
        steps.take()


def _floats(case: Case) -> list[torch.Tensor]:
    """The tensors for an all-reduce, which has no mean of integers. All peers get the same."""
    torch.manual_seed(0)
    return [tensor for tensor in case.model().state_dict().values() if tensor.is_floating_point()]


async def _average(options: argparse.Namespace) -> None:
    from p2pfl import Group

    (case,) = _cases(options)
    listen = options.addresses[options.seat]
    async with Group(peers=options.addresses, listen=listen, network_key=options.key, folder="state") as group:
        model = await asyncio.to_thread(case.model)  # now the libraries are loaded
        steps = _steps(model.state_dict().values(), options)
        await asyncio.to_thread(model.load_state_dict, await group.start_from(model.state_dict()))
        while group.step < options.rounds:
            await asyncio.to_thread(_train, steps)
            await asyncio.to_thread(model.load_state_dict, await group.average(model.state_dict(), weight=1))
            await asyncio.to_thread(METER.mark)
    steps.check(32)


def _take_cores(cores: list[int]) -> None:
    torch.set_num_threads(len(cores))
    for thread in Path("/proc/self/task").iterdir():
        with suppress(ProcessLookupError):  # the thread has ended
            os.sched_setaffinity(int(thread.name), cores)


def _rounds(options: argparse.Namespace) -> None:
    from p2pfl import Group

    listen = options.addresses[options.seat]
    count = options.rounds + options.overlap  # with overlap, the last round waits for the whole model, and has no mark
    cores = sorted(os.sched_getaffinity(0))
    for case in _cases(options):
        model = case.model()
        steps = _steps(model.state_dict().values(), options)
        folder = f"state{case.number}"
        with Group(peers=options.addresses, listen=listen, network_key=options.key, folder=folder) as group:
            for round in group.rounds(model, count, bits=case.bits, overlap=options.overlap):
                time.sleep(options.training)  # as on an accelerator
                _train(steps)
                if options.cores_in_turn:
                    _take_cores(cores[: options.cores_in_turn if round.number % 2 else 1])
                began = time.time()
                round.average()
                if round.number < options.rounds:
                    METER.mark(began=began, cores=len(os.sched_getaffinity(0)))
        if not options.overlap:
            steps.check(case.bits)
        _meet(f"left{case.number}", options)  # the next group has the same addresses


def _gloo(options: argparse.Namespace) -> None:
    from torch import distributed

    peers = len(options.addresses)
    store = (Path.cwd().parent / "store").as_uri()
    distributed.init_process_group("gloo", init_method=store, rank=options.seat, world_size=peers)
    METER.begin()
    for case in _cases(options):
        with torch.device("meta"):
            flat = torch.zeros(sum(map(torch.numel, _floats(case))), device="cpu")  # one bucket, which is gloo's best
        steps = _steps([flat], options)
        for _ in range(options.rounds):
            _train(steps)
            distributed.all_reduce(flat)
            flat /= peers
            METER.mark()
        steps.check(32)
    distributed.barrier()
    distributed.destroy_process_group()


def _meet(name: str, options: argparse.Namespace) -> None:
    """Wait until all peers have come to this point."""
    shared = Path.cwd().parent
    (shared / f"{name}-{options.seat}").touch()
    while len(list(shared.glob(f"{name}-*"))) < len(options.addresses):
        time.sleep(0.05)


def _hivemind(options: argparse.Namespace) -> None:
    import hivemind
    from hivemind.compression import NoCompression, Uniform8BitQuantization

    peers = len(options.addresses)
    sizes = {"target_group_size": peers, "min_group_size": peers}
    first = Path.cwd().parent / "first-address"
    private = {"host_maddrs": ["/ip4/127.0.0.1/tcp/0"], "nat_port_map": False, "auto_nat": False, "use_relay": False}
    if options.seat == 0:
        dht = hivemind.DHT(start=True, **private)
        first.write_text(str(dht.get_visible_maddrs()[0]), "ascii")
    _meet("listening", options)
    if options.seat != 0:
        dht = hivemind.DHT([first.read_text("ascii")], start=True, **private)
    averagers = []  # all stay until the end, since the DHT breaks if one ends while it is still asking
    for case in _cases(options):
        tensors = _floats(case)
        steps = _steps(tensors, options)
        compression = {8: Uniform8BitQuantization, 32: NoCompression}[case.bits]()
        averager = hivemind.DecentralizedAverager(
            tensors, dht, start=True, prefix=f"round{case.number}", compression=compression, **sizes
        )
        averagers.append(averager)
        _meet(f"averaging{case.number}", options)
        for _ in range(options.rounds):
            with averager.get_tensors():  # locks `tensors`, which it has moved to shared memory
                _train(steps)
            averager.step()
            METER.mark_family()
        _meet(f"finished{case.number}", options)
        steps.check(case.bits)
    for averager in averagers:
        averager.shutdown()
    dht.shutdown()


def load_p2pfl(tree: str) -> None:
    """Import the p2pfl in a folder, and not the installed one."""
    sys.path.insert(0, tree)
    import p2pfl

    assert Path(p2pfl.__file__).is_relative_to(tree), f"{p2pfl.__file__} is not in {tree}"


def main() -> None:
    programs = {
        "average": lambda options: asyncio.run(_average(options)),
        "rounds": _rounds,
        "gloo": _gloo,
        "hivemind": _hivemind,
    }
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", choices=programs)
    for name in ("seat", "weights", "layers", "rounds"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--addresses", nargs="+", required=True)
    parser.add_argument("--key")
    parser.add_argument("--bits", type=int, default=32)
    parser.add_argument("--overlap", action="store_true")
    parser.add_argument("--cores-in-turn", type=int, help="so many in one round, and one in the next")
    parser.add_argument("--training", type=float, default=0.0, help="the seconds of each")
    parser.add_argument("--pretrained", help="the folder of a model of transformers, in place of --weights")
    parser.add_argument("--shapes", nargs="+", metavar="SHAPE:BITS", help="of shapes.py, in place of --weights")
    parser.add_argument("--scale", type=float, default=1.0, help="of the shapes' widths")
    parser.add_argument("--tree", help="the folder with the p2pfl to measure")
    options = parser.parse_args()
    if options.tree:
        load_p2pfl(options.tree)
    if options.shapes or options.cores_in_turn:
        METER.ignore_holds()
    programs[options.program](options)


if __name__ == "__main__":
    main()
