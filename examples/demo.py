"""Five peers run train.py, and train one model together, although two of them are killed.

The leader is killed first. The others wait until it is back, since a sum without it would show them its update. Then
another site is lost for good. It has consented to being left out, so the others go on, and end with one model.

Each peer is `python -m p2pfl.node train.py` on this host, with its own folder and its own part of the digits. Updates
are masked, so peers see only sums. The survivors' models must be equal to the last bit, and the accuracy must be at
least 0.93. Ctrl-C ends all processes.
"""

import asyncio
import os
import random
import shlex
import socket
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pfl import NetworkKey

SCRIPT = Path(__file__).with_name("train.py")
NAMES = [f"site-{index}" for index in range(5)]
CRASH_ROUND = 5  # after which the leader is killed
LOSS_ROUND = 12  # after which the consenting site is killed
ACCURACY = 0.93


def free_addresses() -> Iterator[str]:
    """Below the ports that the system hands out, so that no other socket gets one while its site is down."""
    for port in random.sample(range(20_000, 30_000), 100):
        with suppress(OSError):
            socket.create_server(("127.0.0.1", port)).close()
            yield f"127.0.0.1:{port}"


class Demo:
    """The processes of the five sites."""

    def __init__(self, home: Path) -> None:
        self.home = home
        NetworkKey.generate().save(home / "network.key")
        self.hosts = dict(zip(NAMES, free_addresses(), strict=False))
        self.processes: dict[str, Process] = {}
        self.models: dict[str, str] = {}  # the last line of each survivor
        self.said: set[str] = set()  # the first sentences of the notes so far, since all sites give the same
        self.crashed = ""
        self.consenting = ""
        self.lost = ""
        self.is_waiting = asyncio.Event()

    async def run(self) -> dict[str, str]:
        """Returns the last line of each survivor, by name."""
        print(f"{len(NAMES)} sites start {SCRIPT.name}, each in its own process")
        async with asyncio.TaskGroup() as group:
            for name in NAMES:
                group.create_task(self.site(name))
        return dict(sorted(self.models.items()))

    async def site(self, name: str) -> None:
        await self.run_script(name)
        if name == self.crashed:
            await self.is_waiting.wait()
            await self.consent(next(other for other in reversed(NAMES) if other != name))
            print(f"{name} starts again, with the same command")
            await self.run_script(name)

    async def consent(self, name: str) -> None:
        """Do what the operator of a site does that may go away."""
        print(f"meanwhile, {name} consents to being left out: p2pfl leave-out {name}")
        async with self.python("p2pfl", "leave-out", name) as process:
            output, _ = await process.communicate()
        if process.returncode:
            raise SystemExit(output.decode())
        self.consenting = name

    async def run_script(self, name: str) -> None:
        options = ["--network-key", "network.key", "--peers", *self.hosts.values()]
        options += ["--listen", self.hosts[name], "--folder", name]  # on real hosts, the defaults do
        options += ["--name", name]  # or messages would call this site by its address
        async with self.python("p2pfl.node", str(SCRIPT), *options) as process:
            self.processes[name] = process
            assert process.stdout is not None
            async for line in process.stdout:
                self.follow(name, line.decode().strip())
            code = await process.wait()
        if code and name in self.processes:
            raise SystemExit(f"{name} failed with exit code {code}")

    @asynccontextmanager
    async def python(self, *arguments: str) -> AsyncIterator[Process]:
        variables = {**os.environ, "PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": "1"}
        command = [sys.executable, "-m", *arguments]
        # In its own session, so that Ctrl-C reaches only this process, which then ends the others.
        process = await asyncio.create_subprocess_exec(
            *command, cwd=self.home, env=variables, stdout=PIPE, stderr=STDOUT, start_new_session=True
        )
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()

    def follow(self, name: str, line: str) -> None:
        """Print the rounds that a site leads, and its notes."""
        words = line.split()
        if line.startswith("model"):
            self.models[name] = line
        elif line.startswith("round") and "accuracy" in words:
            print(f"{line}  {name} leads  {'█' * round(30 * float(words[-1]))}")
            self.after_round(int(words[1]), leader=name)
        elif (sentence := line.partition(". ")[0]) not in self.said:
            self.said.add(sentence)
            print(line)
        if f"waits for {self.crashed}," in line:
            self.is_waiting.set()

    def after_round(self, number: int, leader: str) -> None:
        if number >= CRASH_ROUND and not self.crashed:
            self.crashed = leader
            self.processes.pop(leader).kill()
            print(f"{leader}, the leader, is killed")
        elif number >= LOSS_ROUND and self.consenting and not self.lost:
            self.lost = self.consenting
            self.processes.pop(self.lost).kill()
            print(f"{self.lost} is killed, and never returns")


def compare(models: dict[str, str]) -> int:
    """Print the model of each survivor. Returns the exit code."""
    print()
    for name, line in models.items():
        print(f"{name}  {line}")
    are_equal = len(set(models.values())) == 1
    print(f"the models of the {len(models)} survivors are {'EQUAL' if are_equal else 'NOT EQUAL'}")
    print(f"next: {shlex.join([sys.executable, '-m', 'p2pfl', 'simulate', str(SCRIPT)])} --nodes 5 --baselines")
    return 0 if are_equal and len(models) == len(NAMES) - 1 and float(line.split()[-1]) >= ACCURACY else 1


if __name__ == "__main__":
    with TemporaryDirectory(prefix="p2pfl-demo-") as folder:
        try:
            sys.exit(compare(asyncio.run(Demo(Path(folder)).run())))
        except KeyboardInterrupt:
            print("\ninterrupted; all processes have ended")
            sys.exit(130)
