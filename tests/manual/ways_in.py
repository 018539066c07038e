"""Types what the README shows, with the p2pfl that is installed: the demo, its uses, and those that it leads to.

`make test-lowest` runs it with only the wheel and what that needs. So it imports nothing of the tests.
"""

import atexit
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text("utf-8")
SCRIPT = "Bring your script"
HOSTS = "Run it on hosts"
JOB = 'model.name = "script"\ntopology = {family = "star", n = 5}\n'
NODE = "python -m p2pfl.node"
SIMULATIONS = (
    "p2pfl simulate peers",
    "p2pfl simulate gossip --topology.n 64",
    "p2pfl simulate digits --topology.n 1001 --partition.scheme bootstrap --course.name scaffold --course.fraction 0.1",
)
SECONDS = 300  # a busy host needs some
RESERVED = ExitStack()  # apart from atexit's list, which a child of multiprocessing clears
atexit.register(RESERVED.close)


def section(title: str) -> str:
    return README.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def commands(text: str) -> list[str]:
    return re.findall(r"^    ((?:python -m )?p2pfl.*?)(?: +#.*)?$", text, re.MULTILINE)


KEY, SITE, EXPORT, BASELINES, LAUNCH = commands(section(HOSTS))
HOST_LIST = SITE[SITE.index(" --peers") :]


def block(text: str, language: str) -> str:
    """The first block of code in this language."""
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)[0]


def assert_no_warning(printed: str) -> None:
    """A healthy run prints none. That of a lost link has no mark."""
    assert not re.search(r"WARNING|Warning| is gone: ", printed), printed


class Terminal:
    """A folder, in which commands run with data of their own."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
        self._environment = {**os.environ, "PATH": path, "PYTHONPATH": "", "XDG_DATA_HOME": str(folder / "share")}

    def type(self, line: str, *, by_name: bool = False, warns: tuple[str, ...] = ()) -> str:
        """The output of a command that has ended well, with no warnings but those that begin as in `warns`.

        `by_name`: the system finds and starts it, so it is no fork.
        """
        words = shlex.split(line) if by_name else self._with_python(line)
        done = subprocess.run(
            words, cwd=self.folder, env=self._environment, capture_output=True, text=True, timeout=SECONDS, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        printed = done.stdout + done.stderr
        for start in warns:
            assert f"WARNING: {start}" in printed, printed
            printed = printed.replace(f"WARNING: {start}", "", 1)
        assert_no_warning(printed)
        return done.stdout

    def _with_python(self, line: str) -> list[str]:
        """A command as this Python with its arguments. The mark `preloaded` forks only such commands."""
        name, *arguments = shlex.split(line)
        if name == "python":
            return [sys.executable, *arguments]
        script = shutil.which(name, path=self._environment["PATH"])
        assert script, f"{name} is not installed"
        return [sys.executable, script, *arguments]

    @contextmanager
    def start(self, line: str) -> Iterator[subprocess.Popen[bytes]]:
        with (self.folder / "log.txt").open("wb") as log:
            self._process = subprocess.Popen(
                self._with_python(line), cwd=self.folder, env=self._environment, stdout=log, stderr=log
            )
        try:
            yield self._process
        finally:
            self._process.kill()
            self._process.wait()
        assert_no_warning(self._shown())

    def until(self, find: Callable[[], object]) -> None:
        """Wait for a condition, while the command that was started runs."""
        end = time.monotonic() + SECONDS
        while True:
            has_ended = self._process.poll() is not None
            if find():
                return
            assert not has_ended and time.monotonic() < end, self._shown()
            time.sleep(0.5)

    def see(self, pattern: str) -> str:
        """Wait until the command that was started has printed this."""
        self.until(lambda: re.search(pattern, self._shown()))
        return re.findall(pattern, self._shown())[0]

    def _shown(self) -> str:
        return (self.folder / "log.txt").read_text("utf-8", errors="replace")


def free_addresses(count: int) -> list[str]:
    """Addresses that no other host can reach. They stay reserved, as those of the tests' `free_port` do."""
    reservations = [socket.socket() for _ in range(count)]
    for each in reservations:
        RESERVED.enter_context(each)
        each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        each.bind(("127.0.0.1", 0))
    return [f"127.0.0.1:{each.getsockname()[1]}" for each in reservations]


def on_this_host(text: str, addresses: list[str]) -> str:
    """A text of the README, with these addresses in place of its hosts."""
    hosts = re.findall(r"\w+:7700", text)
    for host, address in zip(hosts, addresses, strict=True):
        text = text.replace(host, address)
    return text


def demo(home: Path) -> None:
    of_the_kill = ("the result of group.average lacks", "not every site was counted")
    print(Terminal(home).type("python -m p2pfl.examples.demo", warns=of_the_kill).splitlines()[-2])


def comparison(home: Path) -> None:
    shutil.copy(ROOT / "examples/train.py", home)
    *simulations, report = commands(section(SCRIPT))
    for line in simulations:
        print(Terminal(home).type(f"{line} -- --rounds 2"))
    Terminal(home).type(report)
    page = (home / "report.html").read_text("utf-8")
    assert all(re.search(rf">{name}<", page) for name in ("peers", "star", "ring"))


def four_sites(home: Path, site: str, *servers: str) -> None:
    """Run the script on hosts, until all have one model and can export it. With the word, a second start loads it."""
    Terminal(home).type(KEY, by_name=True)
    terminals = [Terminal(home / str(number)) for number in range(4 + len(servers))]
    for terminal in terminals:
        shutil.copy(home / "network.key", terminal.folder)
        (terminal.folder / "job.toml").write_text(JOB, "utf-8")
    for terminal in terminals[:4]:
        shutil.copy(ROOT / "examples/train.py", terminal.folder)
    if servers:
        exchange_ids(terminals[:4], terminals[4])
    ends = set()
    for is_finished in (False, True):
        word = " --accept changed_run" if is_finished else ""
        lines = [f"{site}{word} -- --rounds 2"] * 4 + [*servers]
        with ExitStack() as started:
            processes = [started.enter_context(each.start(line)) for each, line in zip(terminals, lines, strict=True)]
            for server in terminals[4:]:  # or the sites would wait for one that has failed
                server.see("a site to name its run" if is_finished else "round")
            ends |= {terminal.see(r"model \w{16}  test accuracy \S+\n") for terminal in terminals[:4]}
            ending = processes[:4] if is_finished else processes  # the server then waits for the next run
            assert all(process.wait(SECONDS) == 0 for process in ending)
    assert len(ends) == 1, ends
    print(end := ends.pop())
    assert float(end.split()[-1]) > 0.7
    assert ".safetensors" in terminals[0].type(EXPORT)


def exchange_ids(sites: list[Terminal], server: Terminal) -> None:
    """Give each site the list, and the policy that would warn without it."""
    ids = [*(site.type("p2pfl id train.py") for site in sites), server.type("p2pfl id")]
    for site in sites:
        (site.folder / "ids.txt").write_text("".join(ids), "utf-8")
        (site.folder / "policy.toml").write_text('require = "secure-sum"', "utf-8")


def peers(home: Path) -> None:
    four_sites(home, on_this_host(SITE, free_addresses(4)))


def ring(home: Path) -> None:
    four_sites(home, on_this_host(f"{SITE} --topology.family ring --unmasked", free_addresses(4)))


def star(home: Path) -> None:
    (hub,) = free_addresses(1)
    site = f"{SITE.removesuffix(HOST_LIST)} --peers {hub} --course job.toml --allow-file ids.txt"
    four_sites(home, site, f"{NODE} --network-key network.key --listen {hub} --course job.toml")


def script(home: Path) -> None:
    """The demo has run the same script on hosts. Here, the model comes from the folder of a launched member."""
    terminal = Terminal(home)
    shutil.copy(ROOT / "examples/train.py", home)
    print(shown := terminal.type(f"{BASELINES} -- --rounds 3"))
    assert re.search(r"together +alone +pooled\n +accuracy( +0\.\d+){3}\n", shown)
    (run,) = home.glob("runs/train-2*")
    terminal.type(f"p2pfl report {run} --html")
    assert "pooled" in (home / "report.html").read_text("utf-8")
    models = re.findall(r"model (\w{16})", terminal.type(f"{LAUNCH} --rounds 3"))
    loading = LAUNCH.replace("launch", "launch --accept changed_run")
    models += re.findall(r"model (\w{16})", terminal.type(f"{loading} --rounds 3"))
    assert len(models) == 8 and len(set(models)) == 1, models
    member = Terminal(home / "runs/train-launch-4/site-0")
    assert (member.folder / re.findall(r"\S+\.safetensors", member.type(EXPORT))[0]).is_file()


def course_on_hosts() -> tuple[str, str, str]:
    """The commands that write a course, make the network key, and start a host."""
    node = f"{NODE} --course course.toml --network-key network.key --data patients.csv{HOST_LIST}"
    return "p2pfl init --peers --data patients.csv --nodes 4", KEY, node


def hosts(home: Path) -> None:
    init, key, node = course_on_hosts()
    terminals = [Terminal(home / str(seat)) for seat in range(int(init.split()[-1]))]
    first = terminals[0]
    for terminal in terminals:
        terminal.type("p2pfl sample patients.csv", by_name=True)
    first.type(init)
    first.type(key, by_name=True)
    for terminal in terminals[1:]:
        for name in ("course.toml", "network.key"):
            shutil.copy(first.folder / name, terminal.folder)
    node = on_this_host(node, free_addresses(len(terminals)))
    with ExitStack() as started:
        processes = [started.enter_context(each.start(node)) for each in terminals]
        models = {terminal.see(r"final model (\w{32})") for terminal in terminals}
        assert all(process.wait(SECONDS) == 0 for process in processes)
    assert len(models) == 1, models
    print(f"{len(terminals)} peers have the model {models.pop()}")


def simulations(home: Path) -> None:
    for line in SIMULATIONS:
        shown = Terminal(home).type(line, by_name=line == SIMULATIONS[0])
        assert "final model" in shown, shown
        print(line, shown, sep="\n")


TRAINING = """
import torch

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
asyncio.run(main(model, lambda model: model.weight.data.add_({step})))
print("weight", model.weight.item())
"""


def program(home: Path) -> None:
    """Each host adds its number, from 1, in each step. Three can begin, so the first steps may lack the fourth."""
    addresses = free_addresses(4)
    text = on_this_host(block(section("A node in your own program"), "python"), addresses)
    Terminal(home).type("p2pfl key network.key", by_name=True)
    terminals = [Terminal(home / str(number)) for number in range(len(addresses))]
    for number, terminal in enumerate(terminals):
        shutil.copy(home / "network.key", terminal.folder)
        own = text.replace('":7700"', repr(addresses[number]))
        (terminal.folder / "peer.py").write_text(own + TRAINING.format(step=number + 1))
    with ExitStack() as started:
        processes = [started.enter_context(each.start("python -u peer.py")) for each in terminals]
        weights = {float(terminal.see(r"weight (\S+)\n")) for terminal in terminals}
        assert all(process.wait(SECONDS) == 0 for process in processes)
        for terminal in terminals:
            terminal.see(r"has finished round 98")
    assert len(weights) == 1 and 200 <= min(weights) <= 300, weights
    print(f"{len(terminals)} programs have the weight {weights.pop()}")


if __name__ == "__main__":
    for way in (demo, comparison, peers, ring, star, script, hosts, simulations, program):
        print(f"== {way.__name__}", flush=True)
        with TemporaryDirectory(prefix="p2pfl-") as folder:
            way(Path(folder))
