"""A small internet of network namespaces. No interface or rule exists outside of them."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfl.link.address import Address

HERE = Path(__file__).parent
HUB = "198.18.0.2:7700"
ROUTERS = {  # how a router maps ports, and what it does with packets that nobody asked for
    "keeps ports": ("masquerade", "drop"),
    "changes ports": ("meta l4proto tcp masquerade to :20000-20999", "drop"),
    "refuses": ("masquerade", "accept"),
    "symmetric": ("masquerade fully-random", "drop"),
}


class Remote:
    """A running program.py."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def state(self, command: str = "") -> SimpleNamespace:
        self.process.stdin.write(f"{command}\n")
        self.process.stdin.flush()
        return SimpleNamespace(**json.loads(self.process.stdout.readline()))

    def until(self, holds: Callable[[SimpleNamespace], object]) -> SimpleNamespace:
        deadline = time.monotonic() + 120
        while not holds(state := self.state()):
            assert time.monotonic() < deadline, (state.routes, state.sent, len(state.got), state.events)
            time.sleep(0.1)
        return state


class LoggedHost:
    """A running `p2pfl node`, whose output goes to a file."""

    def __init__(self, process: subprocess.Popen[str], log: Path) -> None:
        self.process, self.log = process, log

    def wait_for(self, pattern: str) -> None:
        deadline = time.monotonic() + 120
        while not re.search(pattern, text := self.log.read_text("utf-8"), re.DOTALL):
            assert self.process.poll() is None, text[-2000:]
            assert time.monotonic() < deadline, text[-2000:]
            time.sleep(0.2)


class Internet:
    """Site n has the public address 198.18.n.2, or with `ipv6` only 2001:db8:n::2.

    `stack` removes everything. Skips the test where that cannot work.
    """

    def __init__(self, stack: ExitStack, *, ipv6: bool = False) -> None:
        if not (shutil.which("ip") and shutil.which("nft")) or os.geteuid():
            pytest.skip("network namespaces need root, iproute2 and nftables")
        self._stack, self._ipv6 = stack, ipv6
        self._public, self._private = ("2001:db8:{}::", "fd00:{}::") if ipv6 else ("198.18.{}.", "10.0.{}.")
        self._prefix = f"p2pfl-{uuid.uuid4().hex[:8]}-"
        try:
            self._add("core")
            self._add("trial")
            self.run("trial", "ip link add near type veth peer name far")
            self._translate("trial", "symmetric")
        except subprocess.CalledProcessError as error:
            pytest.skip(f"this host allows no network namespaces with NAT: {error.stderr}")

    def _add(self, name: str) -> None:
        subprocess.run(["ip", "netns", "add", self._prefix + name], check=True, capture_output=True)
        self._stack.callback(subprocess.run, ["ip", "netns", "del", self._prefix + name], check=True)
        settings = "echo 1 >ip_forward; echo 0 >conf/all/rp_filter; echo 0 >conf/default/rp_filter"
        self.run(name, f"ip link set lo up; cd /proc/sys/net/ipv4; {settings}")
        if self._ipv6:
            self.run(name, "cd /proc/sys/net/ipv6/conf; echo 1 >all/forwarding; echo 0 >default/accept_dad")

    def inside(self, name: str) -> list[str]:
        return ["ip", "netns", "exec", self._prefix + name]

    def run(self, name: str, script: str) -> str:
        return subprocess.run(
            [*self.inside(name), "sh", "-ec", script], check=True, capture_output=True, text=True
        ).stdout

    def _attach(self, name: str, parent: str, network: str) -> None:
        self._add(name)
        self.run(parent, f"ip link add {name} type veth peer name wan netns {self._prefix}{name}")
        bits = 64 if self._ipv6 else 24
        self.run(parent, f"ip addr add {network}1/{bits} dev {name}; ip link set {name} up")
        self.run(name, f"ip addr add {network}2/{bits} dev wan; ip link set wan up")
        self.run(name, f"ip route add default via {network}1")

    def rule(self, name: str, kind: str, hook: str, rule: str) -> None:
        table = "ip6 t" if self._ipv6 else "ip t"
        chain = f"add chain {table} on_{hook} {{ type {kind} hook {hook} priority 0; }}"
        self.run(name, f"nft 'add table {table}; {chain}; add rule {table} on_{hook} {rule}'")

    def _translate(self, name: str, router: str) -> None:
        mapping, unasked = ROUTERS[router]
        self.rule(name, "nat", "postrouting", f"oifname wan {mapping}")
        self.rule(name, "filter", "input", f"meta l4proto tcp {unasked}")

    def site(self, n: int, router: str = "") -> str:
        """Add a host, alone or behind one of ROUTERS. Gives its name."""
        self._attach(f"site{n}", "core", self._public.format(n))
        if not router:
            return f"site{n}"
        self._translate(f"site{n}", router)
        return self.behind(n, n)

    def behind(self, site: int, n: int) -> str:
        """Add host n behind the router of a site. Gives its name."""
        self._attach(f"host{n}", f"site{site}", self._private.format(n))
        return f"host{n}"

    def address(self, site: int) -> str:
        """The usual port at the public address of a site."""
        return Address(f"{self._public.format(site)}2", 7700).label

    def delay(self) -> None:
        """Put 20 ms between sites 1 and 2."""
        try:
            self.run("core", "ip tuntap add slow mode tun; ip link set slow up; ip route add default dev slow table 7")
            for here, there in ((1, 2), (2, 1)):
                self.run("core", f"ip rule add iif site{here} to 198.18.{there}.2 table 7")
        except subprocess.CalledProcessError as error:
            pytest.skip(f"this host has no TUN devices or routing rules: {error.stderr}")
        self.python("core", str(HERE / "delay.py"))

    def python(self, name: str, *arguments: str, **variables: str) -> subprocess.Popen[str]:
        env = {key: value for key, value in os.environ.items() if not key.lower().endswith("_proxy")}
        env |= {"PYTHONPATH": str(HERE.parents[1]), "RES_OPTIONS": "timeout:1 attempts:1", **variables}
        command = [*self.inside(name), sys.executable, *arguments]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def host(self, name: str, *options: str, **variables: str) -> LoggedHost:
        """Start `p2pfl node` in the working folder, with a host name that nobody resolves."""
        log = Path("output").absolute()
        log.touch()
        program = (
            "import os, runpy, socket; os.dup2(os.open('output', os.O_WRONLY), 1); "
            "socket.gethostname = lambda: 'nobody-knows.invalid'; runpy.run_module('p2pfl.node', run_name='__main__')"
        )
        return LoggedHost(self.python(name, "-c", program, *options, **variables), log)

    def node(self, seat: int, router: str = "", env: dict[str, str] | None = None, **options: object) -> Remote:
        """Start a node on a new site. Seat 0 is the hub, and the others dial it."""
        options |= {"seat": seat, **({"peers": self.address(0)} if seat else {"listen": "0.0.0.0:7700"})}
        remote = Remote(
            self.python(self.site(seat, router), str(HERE / "program.py"), json.dumps(options), **env or {})
        )
        remote.state()
        return remote
