"""Measures what a round costs each peer, on real processes: with p2pfl's masks, and in open all-reduces. Linux only.

Training only adds noise to the weights, or a number in a course, and its CPU time is left out. The first rounds do not
count. The programs take turns, and each figure is the median of the repeats. A *model* is four bytes for each weight.
Memory is the peak of the largest peer with its own model, without Python and the libraries. *Hold* is the most CPU time
that an event loop spends between two timers 10 ms apart. The other figures are means over the peers.

TMPDIR must be on a disk, since a folder in memory counts no writes.

With `--mbps`, a round takes longer than its bytes need. The links rest while all four peers compute on two cores, and
TCP shares them unevenly.

The long hold of `group.average` is Python's garbage collector, which a script avoids by calling `gc.freeze()` after its
imports. In a course, SQLite syncs five more times than the column `fsyncs` shows.

With `--cores`, it measures one site of `group.rounds`, which has one core and so many in turn. Its partners run only on
cores that are idle, and the time in which it merely waits for them is left out: a mean takes the time in which one of
the site's threads runs, or is ready to. That is sampled, so let nothing else run on the host.
"""

import argparse
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import astuple, dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median

from tests.end_to_end.process import free_port

ROOT = Path(__file__).parents[2]
PROGRAMS = ("average", "course", "fixed", "gloo")
_TINY = 50_000  # weights of a run that shows a program's memory without a model
_MOST_SECONDS = 1800
_SAMPLE_SECONDS = 0.004  # more samples would take a noticeable share of a core
_COURSE = """
topology.n = {peers}
data.source = "digits"
partition.scheme = "iid"
model.name = "./own.py:Layers"
model.parameters = {{weights = {weights}, layers = {layers}}}
train.function = "./own.py:fit"

[course]
name = "fedavgm"
rounds = {rounds}
coordinator = "{coordinator}"
server_trains = true
privacy = "secagg+consistency"
evaluate = "none"
"""


@dataclass(frozen=True, slots=True)
class Load:
    """The work that all programs do."""

    weights: int
    peers: int = 4
    rounds: int = 3
    """That are measured."""
    layers: int = 0
    """0: the model is one tensor."""
    mbps: float = 0.0
    """Of each peer's link, in each direction; 0: all peers are on 127.0.0.1."""
    warm_rounds: int = 2
    """That are left out after the first mark."""

    @property
    def trainings(self) -> int:
        return self.warm_rounds + self.rounds + 1


@dataclass(frozen=True, slots=True)
class Seat:
    """One peer of a run."""

    number: int
    addresses: Sequence[str]
    """Of all peers."""
    folder: Path
    key: Path | None
    """The network key, if the peers are not on 127.0.0.1."""


Program = Callable[[Load, Seat], Sequence[object]]
"""Gives the command of a peer, which runs in its folder.

The peer trains `Load.trainings` times, and in each round appends a line of JSON to marks.jsonl. It has running totals:
the seconds `wall`, `cpu` and `kernel`, the bytes `disk` and `sent`, and `fsyncs`. It also has the `peak` of memory,
the `baseline` of memory before the first model, and the longest `hold` since the line before. A figure may be left out.
For a missing baseline, the program runs once more with a tiny model.
"""


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost of a round for one peer. A figure that the program does not tell is NaN."""

    cpu: float
    kernel: float
    wall: float
    memory: float
    written: float
    fsyncs: float
    sent: float
    hold: float


# -- the programs ------------------------------------------------------------------------------------------------------


def own_loop(name: str, python: str, load: Load, seat: Seat, options: Sequence[object] = ()) -> list[object]:
    """A program of round_peers.py, with further options of it."""
    command = [python, "-m", "tests.benchmarks.round_peers", name, "--seat", seat.number, "--rounds", load.trainings]
    command += options
    command += ["--weights", load.weights, "--layers", load.layers, "--addresses", *seat.addresses]
    return command if seat.key is None else [*command, "--key", seat.key]


def course(coordinator: str, bits: int, load: Load, seat: Seat, tree: Path = ROOT) -> list[object]:
    """Masked `fedavgm`, started from the command line. `tree`: the folder with the p2pfl to measure."""
    (seat.folder / "p2pfl").symlink_to(tree / "p2pfl")  # `python -m` looks in its own folder first
    text = _COURSE.format(
        peers=load.peers, weights=load.weights, layers=load.layers, rounds=load.trainings, coordinator=coordinator
    )
    (seat.folder / "course.toml").write_text(text + (f"secagg.bits = {bits}\n" if bits else ""), "utf-8")
    (seat.folder / "own.py").write_text("from tests.benchmarks.round_peers import Layers, fit\n", "utf-8")
    command: list[object] = [sys.executable, "-m", "p2pfl", "node", "--course", "course.toml"]
    command += ["--compare-alone", "never", "--listen", seat.addresses[seat.number]]
    if seat.number:
        command += ["--peers", seat.addresses[0]]
    return command if seat.key is None else [*command, "--network-key", seat.key]


def programs_of(options: argparse.Namespace) -> dict[str, Program]:
    """The programs that the options of `parser` ask for, by the names of their rows."""
    known = {
        "average": ("group.average", partial(own_loop, "average", sys.executable)),
        "course": ("fedavgm among peers", partial(course, "elect", 0)),
        "fixed": ("fedavgm, fixed server", partial(course, "fixed", 0)),
        "gloo": ("gloo", partial(own_loop, "gloo", sys.executable)),
    }
    programs: dict[str, Program] = dict(known[name] for name in options.programs)
    programs |= {f"fedavgm among peers, {bits} bits": partial(course, "elect", bits) for bits in options.bits}
    if options.hivemind:
        programs["hivemind"] = partial(own_loop, "hivemind", options.hivemind)
    return programs


# -- a run -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Host:
    address: str
    interface: str = "lo"
    prefix: Sequence[str] = ()  # of a command that runs on it


@contextmanager
def _hosts(load: Load) -> Iterator[list[Host]]:
    with ExitStack() as stack:
        yield _limited_hosts(stack, load) if load.mbps else _local_hosts(load)


def _local_hosts(load: Load) -> list[Host]:
    return [Host(f"127.0.0.1:{free_port()}") for _ in range(load.peers)]


def _limited_hosts(stack: ExitStack, load: Load) -> list[Host]:
    """A network namespace for each peer. Both ends of its link to the others have a token bucket."""
    import pytest

    from tests.networks.internet import Internet

    try:
        internet = Internet(stack)
    except pytest.skip.Exception as error:
        raise SystemExit(f"--mbps cannot work here: {error}") from None
    bucket = f"root tbf rate {load.mbps}mbit burst 128kb latency 50ms"
    hosts = []
    for number in range(load.peers):
        site = internet.site(number)
        internet.run(site, f"tc qdisc add dev wan {bucket}")
        internet.run("core", f"tc qdisc add dev {site} {bucket}")
        hosts.append(Host(internet.address(number), "wan", internet.inside(site)))
    return hosts


def start_peer(stack: ExitStack, command: Sequence[object], host: Host, folder: Path) -> subprocess.Popen[bytes]:
    variables = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    variables |= {"HOME": str(folder), "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
    variables["GLOO_SOCKET_IFNAME"] = host.interface
    output = stack.enter_context((folder / "output").open("wb"))
    words = [*host.prefix, *map(str, command)]
    process = subprocess.Popen(words, cwd=folder, env=variables, stdout=output, stderr=output, process_group=0)
    stack.callback(end_group, process)
    return process


def end_group(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)  # with those that it has started
    process.wait()


def wait_for_peers(processes: Sequence[subprocess.Popen[bytes]], folders: Sequence[Path]) -> None:
    deadline = time.monotonic() + _MOST_SECONDS
    while set(codes := [process.poll() for process in processes]) != {0}:
        if any(codes) or time.monotonic() > deadline:
            outputs = ((folder / "output").read_text("utf-8", "replace")[-1500:] for folder in folders)
            raise RuntimeError(f"the peers have the exit codes {codes}:\n" + "\n".join(outputs))
        time.sleep(0.1)


def _marks(program: Program, load: Load, models: int = 1) -> list[list[dict[str, float]]]:
    """Run a program. Returns the marks of each peer."""
    with tempfile.TemporaryDirectory() as shared, _hosts(load) as hosts, ExitStack() as stack:
        key = Path(shared, "network.key") if load.mbps else None
        if key is not None:
            subprocess.run([sys.executable, "-m", "p2pfl", "key", key], check=True, capture_output=True, cwd=ROOT)
        addresses = [host.address for host in hosts]
        folders = [Path(shared, str(number)) for number in range(load.peers)]
        processes = []
        for number, (host, folder) in enumerate(zip(hosts, folders, strict=True)):
            folder.mkdir()
            processes.append(start_peer(stack, program(load, Seat(number, addresses, folder, key)), host, folder))
        wait_for_peers(processes, folders)
        lines = [(folder / "marks.jsonl").read_text("utf-8").splitlines() for folder in folders]
    expected = models * load.trainings
    if (counts := [len(each) for each in lines]) != [expected] * load.peers:
        raise RuntimeError(f"the peers have trained {counts} times, and not {expected}; is the host busy?")
    return [[json.loads(line) for line in each] for each in lines]


def measure(program: Program, load: Load) -> list[Cost]:
    """The cost of a round for each peer, in one run."""
    peers = _marks(program, load)
    if "baseline" in peers[0][0]:
        baselines = [marks[0]["baseline"] for marks in peers]
    else:
        baselines = [marks[-1]["peak"] for marks in _marks(program, replace(load, weights=_TINY, rounds=0))]
    return [_cost(marks, baseline, load) for marks, baseline in zip(peers, baselines, strict=True)]


def measure_series(program: Program, load: Load, weights: Sequence[int]) -> list[Cost]:
    """The cost of a round for each of the models that a program averages in turn.

    The memory is the peak so far, with Python and the libraries.
    """
    peers = _marks(program, load, len(weights))
    costs = []
    for number, each in enumerate(weights):
        part = slice(number * load.trainings, (number + 1) * load.trainings)
        costs.append(overall([_cost(marks[part], 0, replace(load, weights=each)) for marks in peers]))
    return costs


def _cost(marks: Sequence[Mapping[str, float]], baseline: float, load: Load) -> Cost:
    marks = marks[load.warm_rounds :]

    def each_round(name: str) -> float:
        return (marks[-1].get(name, math.nan) - marks[0].get(name, math.nan)) / load.rounds

    model = 4 * load.weights
    return Cost(
        cpu=each_round("cpu"),
        kernel=each_round("kernel"),
        wall=each_round("wall"),
        memory=(marks[-1]["peak"] - baseline) / model,
        written=each_round("disk") / model,
        fsyncs=each_round("fsyncs"),
        sent=each_round("sent") / model,
        hold=max(mark.get("hold", math.nan) for mark in marks[1:]),
    )


# -- one site on several cores -----------------------------------------------------------------------------------------


def _thread_states(process: int) -> set[str]:
    states = set()
    with suppress(OSError):  # the process has ended
        for thread in Path(f"/proc/{process}/task").iterdir():
            with suppress(OSError):  # the thread has ended
                states.add((thread / "stat").read_text("utf-8", "replace").rpartition(") ")[2][:1])
    return states


@contextmanager
def _sampled(pid_file: Path) -> Iterator[list[tuple[float, set[str]]]]:
    """Times, each with the states of the threads of the process whose id comes to be in this file."""
    samples = []
    is_over = threading.Event()

    def sample() -> None:
        process = ""
        while not is_over.wait(_SAMPLE_SECONDS):
            if process := process or pid_file.read_text("ascii"):
                samples.append((time.time(), _thread_states(int(process))))

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield samples
    finally:
        is_over.set()
        sampler.join()


def cores_table(load: Load, cores: int, bits: int) -> str:
    """The cost of a mean for one site, on one core and on so many. Each gets `load.rounds` rounds."""
    load = replace(load, rounds=2 * load.rounds)
    with tempfile.NamedTemporaryFile() as pid_file, _sampled(Path(pid_file.name)) as samples:

        def program(load: Load, seat: Seat) -> list[object]:
            command = own_loop("rounds", sys.executable, load, seat, ["--bits", bits])
            if seat.number != 1:
                return ["chrt", "--idle", 0, *command]
            noting = ["sh", "-c", 'echo $$ > "$0"; exec "$@"', pid_file.name]
            return [*noting, "env", f"OMP_NUM_THREADS={cores}", *command, "--cores-in-turn", cores]

        marks = _marks(program, load)[1][load.warm_rounds :]

    def seconds(mark: Mapping[str, float], states: set[str]) -> float:
        during = [each for each in samples if mark["began"] <= each[0] <= mark["wall"]]
        return sum(later - now for (now, found), (later, _) in pairwise(during) if found & states)

    def medians(count: int) -> list[float]:
        rounds = [(before, mark) for before, mark in pairwise(marks) if mark["cores"] == count]
        figures = [(mark["cpu"] - old["cpu"], seconds(mark, {"R"}), seconds(mark, {"R", "D"})) for old, mark in rounds]
        return [median(each) for each in zip(*figures, strict=True)]

    one, several = medians(1), medians(cores)
    rows = [[f"{bits} bits", "1 core", f"{cores} cores", "ratio"], ["---", *["---:"] * 3]]
    titles = ["CPU s", "wall s", "wall s, with waits for the disk"]
    for title, first, second in zip(titles, one, several, strict=True):
        rows.append([title, f"{first:.3f}", f"{second:.3f}", f"{second / first:.2f}"])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


# -- the table ---------------------------------------------------------------------------------------------------------


def compare(programs: Mapping[str, Program], load: Load, repeats: int = 1) -> dict[str, list[Cost]]:
    """For each program and peer, the medians of some runs. The programs take turns, so a busy minute slows them all."""
    runs: dict[str, list[list[Cost]]] = {name: [] for name in programs}
    for _ in range(repeats):
        for name, program in programs.items():
            runs[name].append(measure(program, load))
    return {name: [_combined(costs, median) for costs in zip(*each, strict=True)] for name, each in runs.items()}


def _combined(costs: Sequence[Cost], combine: Callable[[Sequence[float]], float]) -> Cost:
    return Cost(*map(combine, zip(*map(astuple, costs), strict=True)))


def overall(peers: Sequence[Cost]) -> Cost:
    """The mean over the peers, with the largest memory and hold."""
    largest = _combined(peers, max)
    return replace(_combined(peers, fmean), memory=largest.memory, hold=largest.hold)


def table(costs: Mapping[str, Sequence[Cost]], load: Load, yardstick: str = "gloo", *, by_peer: bool = False) -> str:
    """The result of `compare` in Markdown, with CPU times as multiples of the yardstick's."""
    unit = overall(costs[yardstick]).cpu if yardstick in costs else math.nan
    head = ["", "CPU s", f"to {yardstick}", "in the kernel", "wall s", "memory, models", "models written", "fsyncs"]
    head += ["models sent", "hold, ms"]
    if load.mbps:
        head.append("wall, to the busiest link's bytes")
    rows = [head, ["---", *["---:"] * (len(head) - 1)]]
    for name, peers in costs.items():
        needed = max(each.sent for each in peers) * 32 * load.weights / (1e6 * load.mbps) if load.mbps else None
        rows.append([name, *_cells(overall(peers), unit, needed)])
        if by_peer:
            rows += [[f"- peer {number}", *_cells(each, unit, needed)] for number, each in enumerate(peers)]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _cells(cost: Cost, unit: float, needed_seconds: float | None) -> list[str]:
    figures = [(cost.cpu, 3), (cost.cpu / unit, 2), (cost.kernel, 2), (cost.wall, 2), (cost.memory, 1)]
    figures += [(cost.written, 2), (cost.fsyncs, 1), (cost.sent, 2), (1000 * cost.hold, 0)]
    if needed_seconds is not None:
        figures.append((cost.wall / needed_seconds, 2))
    return ["" if math.isnan(figure) else f"{figure:.{digits}f}" for figure, digits in figures]


def parser() -> argparse.ArgumentParser:
    """The options; see `load_of` and `programs_of`."""
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--weights", type=int, default=10_000_000)
    made.add_argument("--layers", type=int, default=0, help="of four tensors each; 0: the model is one tensor")
    made.add_argument("--peers", type=int, default=4)
    made.add_argument("--programs", nargs="*", choices=PROGRAMS, default=PROGRAMS)
    made.add_argument("--bits", nargs="+", type=int, default=[], help="also the course with this course.secagg.bits")
    made.add_argument("--rounds", type=int, default=3, help="that are measured in a run")
    made.add_argument("--repeats", type=int, default=1)
    made.add_argument("--by-peer", action="store_true", help="also a row for each peer; a fixed server is peer 0")
    apart = made.add_mutually_exclusive_group()
    apart.add_argument("--hivemind", metavar="PYTHON", help="also hivemind's averager, in a Python that has it")
    apart.add_argument("--cores", type=int, help="only one site's mean, on one core and on so many, with 32 or --bits")
    apart.add_argument("--mbps", type=float, default=0.0, help="limit each link, in network namespaces; needs root")
    return made


def load_of(options: argparse.Namespace) -> Load:
    """The load that the options of `parser` ask for."""
    if min(options.rounds, options.repeats) < 1:
        raise SystemExit("--rounds and --repeats must be at least 1")
    if options.cores is not None and not 2 <= options.cores <= len(os.sched_getaffinity(0)):
        raise SystemExit("--cores must be at least 2, and at most the cores of this host")
    return Load(options.weights, options.peers, options.rounds, options.layers, options.mbps)


def main(arguments: Sequence[str] | None = None) -> None:
    options = parser().parse_args(arguments)
    load = load_of(options)
    print(f"{load.peers} peers, {load.weights:,} weights; for each peer and round\n", flush=True)
    if options.cores:
        print("\n\n".join(cores_table(load, options.cores, bits) for bits in options.bits or [32]))
        return
    print(table(compare(programs_of(options), load, options.repeats), load, by_peer=options.by_peer))


if __name__ == "__main__":
    main()
