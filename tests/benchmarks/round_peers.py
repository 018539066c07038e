"""The programs that round_cost.py measures. Each reads its own counters whenever it trains. Linux only.

This module loads p2pfl only where it is measured, so that hivemind's Python can run it too.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import math
import os
import re
import socket
import struct
import time
from collections.abc import Callable, Iterable, Sized
from contextlib import suppress
from pathlib import Path

import torch

_CHANGE = 1e-3  # of each weight in a round, times one more than the seat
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

    def mark(self) -> None:
        """Note the counters of a program that is one process."""
        if not self._is_watching:
            self._is_watching = True
            self._watch_loops()
        row = self._counters() | {"fsyncs": self._fsyncs, "sent": self._sent(), "baseline": self._baseline}
        if self._hold:
            row["hold"] = self._hold
        self._hold = 0.0
        self._append(row)

    def mark_family(self) -> None:
        """Note the counters of a program with further processes. Memory that they share with it counts once."""
        row = self._counters()
        for process in _descendants(os.getpid()):
            fields = Path(f"/proc/{process}/stat").read_text("utf-8", "replace").rpartition(")")[2].split()
            user, kernel = (int(ticks) / _CLOCK_RATE for ticks in fields[11:13])
            row["cpu"] += user + kernel
            row["kernel"] += kernel
            row["peak"] += _bytes_in(process, "VmHWM") - _bytes_in(process, "RssShmem")
        self._append(row)

    def _counters(self) -> dict[str, float]:
        written = re.search(r"^write_bytes: (\d+)", Path("/proc/self/io").read_text("ascii"), re.MULTILINE)[1]
        return {
            "wall": time.time(),
            "cpu": time.process_time(),
            "kernel": os.times().system,
            "disk": int(written),
            "peak": _bytes_in("self", "VmHWM"),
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
            self.flat = torch.nn.Parameter(torch.empty(weights).normal_(0, 0.02))
            return
        width = math.isqrt(weights // layers)
        self.linears = torch.nn.ModuleList(torch.nn.Linear(width, width) for _ in range(layers))
        self.norms = torch.nn.ModuleList(torch.nn.LayerNorm(width) for _ in range(layers))

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return images.flatten(1) @ next(self.parameters()).flatten()[:640].view(64, 10)


def fit(params: torch.Tensor, shard: Sized, seed: int) -> tuple[torch.Tensor, int, float]:
    """The training of a course."""
    METER.mark()
    return params.add_(_CHANGE * (1 + seed % 4)), len(shard), 1.0


def _train(tensors: Iterable[torch.Tensor], seat: int) -> None:
    for tensor in tensors:
        tensor.add_(_CHANGE * (1 + seat))


def _first(tensors: Iterable[torch.Tensor]) -> float:
    return float(next(iter(tensors)).mean())


def _check(moved: float, options: argparse.Namespace) -> None:
    expected = options.rounds * _CHANGE * (len(options.addresses) + 1) / 2
    tolerance = 1e-3 if options.bits == 32 else 0.1
    assert math.isclose(moved, expected, rel_tol=tolerance), f"the weights have moved by {moved}, not by {expected}"


async def _average(options: argparse.Namespace) -> None:
    from p2pfl import Group

    listen = options.addresses[options.seat]
    async with Group(peers=options.addresses, listen=listen, network_key=options.key, folder="state") as group:
        model = await asyncio.to_thread(Layers, options.weights, options.layers)  # now the libraries are loaded
        tensors = model.state_dict().values()
        await asyncio.to_thread(model.load_state_dict, await group.start_from(model.state_dict()))
        before = _first(tensors)
        while group.step < options.rounds:
            await asyncio.to_thread(METER.mark)
            await asyncio.to_thread(_train, tensors, options.seat)
            await asyncio.to_thread(model.load_state_dict, await group.average(model.state_dict()))
    _check(_first(tensors) - before, options)


def _model(options: argparse.Namespace) -> torch.nn.Module:
    if not options.pretrained:
        return Layers(options.weights, options.layers)
    from transformers import AutoModel

    METER.begin()
    return AutoModel.from_pretrained(options.pretrained)


def _rounds(options: argparse.Namespace) -> None:
    from p2pfl import Group

    listen = options.addresses[options.seat]
    model = _model(options)
    tensors = [each.detach() for each in model.parameters()]
    with Group(peers=options.addresses, listen=listen, network_key=options.key, folder="state") as group:
        for round in group.rounds(model, options.rounds, bits=options.bits, overlap=options.overlap):
            if round.number == 0:
                before = _first(tensors)
            METER.mark()
            time.sleep(options.training)  # as on an accelerator
            _train(tensors, options.seat)
            round.average()
    if not options.overlap:
        _check(_first(tensors) - before, options)


def _gloo(options: argparse.Namespace) -> None:
    from torch import distributed

    peers = len(options.addresses)
    store = (Path.cwd().parent / "store").as_uri()
    distributed.init_process_group("gloo", init_method=store, rank=options.seat, world_size=peers)
    METER.begin()
    flat = torch.zeros(options.weights)
    for _ in range(options.rounds):
        METER.mark()
        _train([flat], options.seat)
        distributed.all_reduce(flat)
        flat /= peers
    _check(_first([flat]), options)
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
    first = Path.cwd().parent / "first-address"
    private = {"host_maddrs": ["/ip4/127.0.0.1/tcp/0"], "nat_port_map": False, "auto_nat": False, "use_relay": False}
    if options.seat == 0:
        dht = hivemind.DHT(start=True, **private)
        first.write_text(str(dht.get_visible_maddrs()[0]), "ascii")
    _meet("listening", options)
    if options.seat != 0:
        dht = hivemind.DHT([first.read_text("ascii")], start=True, **private)
    torch.manual_seed(0)
    tensors = list(Layers(options.weights, options.layers).state_dict().values())
    before = _first(tensors)
    compression = {8: Uniform8BitQuantization, 32: NoCompression}[options.bits]()
    averager = hivemind.DecentralizedAverager(
        tensors, dht, start=True, prefix="round", target_group_size=peers, min_group_size=peers, compression=compression
    )
    _meet("averaging", options)
    for _ in range(options.rounds):
        METER.mark_family()
        with averager.get_tensors() as shared:
            _train(shared, options.seat)
        averager.step()
    _meet("finished", options)
    _check(_first(tensors) - before, options)
    averager.shutdown()
    dht.shutdown()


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
    parser.add_argument("--training", type=float, default=0.0, help="the seconds of each")
    parser.add_argument("--pretrained", help="the folder of a model of transformers, in place of --weights")
    options = parser.parse_args()
    programs[options.program](options)


if __name__ == "__main__":
    main()
