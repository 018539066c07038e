"""Whole courses whose peers all sit behind routers, and meet through two relays."""

import json
import re
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pfl.cli.main import main
from tests.networks.internet import Internet, LoggedHost
from tests.networks.test_open_course import PROGRAM
from tests.preloaded import NODE
from tests.sweeps import full

pytestmark = [pytest.mark.sockets(patient=True), pytest.mark.slow, pytest.mark.timeout(600)]

ROUTERS = ("keeps ports", "changes ports", "symmetric", "symmetric")
ROUNDS = 24
GOSSIP = """course = { name = "dpsgd", finish = "agree" }
topology = { open = true, n = 6 }
model = { name = "logistic" }
"""
HELD_LOSS = """import os, time, torch
def loss(outputs, labels):
    if os.path.exists("../hold"):  # so that the course lasts until the relay is killed
        time.sleep(4)
    return torch.nn.functional.cross_entropy(outputs, labels)
"""


class Peer(LoggedHost):
    """A node that starts when it gets its options."""

    def __init__(self, net: Internet, host: str, home: Path) -> None:
        self.home = home
        home.mkdir()
        (home / "held.py").write_text(HELD_LOSS)
        (home / "output").touch()
        super().__init__(net.python(host, "-c", PROGRAM, str(home), HOME=str(home)), home / "output")

    def start(self, *options: str) -> None:
        usual = ("--network-key", "../network.key", "--code", "./held.py:loss", "--json")
        self.process.stdin.write(json.dumps([*options, *usual]) + "\n")
        self.process.stdin.flush()

    def links(self) -> int:
        text = self.log.read_text()
        return text.count('"PeerJoined"') - text.count('"PeerLost"')

    def has_linked_directly(self, other: Peer) -> bool:
        """A relayed link has become direct, or its relay has died first, and the next link needed none."""
        name = re.findall(r'"id": ?"(\w{10})', other.log.read_text())[0]
        text = self.log.read_text()
        needed_no_relay = text.count(f"{name} joined") > text.count(f"the link to {name} is relayed")
        return needed_no_relay or f"the link to {name} is direct now" in text

    def neighbours(self) -> int:
        changes = re.findall(r'"NeighboursChanged".*?"text": ?"(.*?)"', self.log.read_text())
        return len(re.findall(r"\d+", changes[-1])) if changes else 0


def seconds_until_three(count: Callable[[Peer], int], peers: list[Peer]) -> float:
    began = time.monotonic()
    while min(counts := [*map(count, peers)]) < 3:
        assert time.monotonic() < began + 120, (counts, peers[counts.index(min(counts))].log.read_text()[-3000:])
        time.sleep(0.5)
    return time.monotonic() - began


@pytest.mark.parametrize(("elected", "ipv6"), [full(False, False), (True, True), full(False, True), full(True, False)])
@pytest.mark.preloaded(*NODE)
def test_six_peers_behind_four_routers_outlive_a_relay(
    elected: bool, ipv6: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    if elected:
        assert main(["init", "--peers", "--open", "--nodes", "6"]) == 0
    else:
        Path("course.toml").write_text(GOSSIP)
    assert main(["key", "network.key"]) == 0
    capsys.readouterr()
    assert main(["key", "network.key", "--for-relay"]) == 0
    key = capsys.readouterr().out.strip()
    Path("hold").touch()
    with ExitStack() as stack:
        net = Internet(stack, ipv6=ipv6)
        relays = [net.python(net.site(n), "-m", "p2pfl", "relay", key, HOME=str(tmp_path)) for n in (8, 9)]
        hosts = [net.site(n, router) for n, router in enumerate(ROUTERS)] + [net.behind(0, 4), net.behind(2, 5)]
        author, *others = peers = [Peer(net, host, tmp_path / host) for host in hosts]
        for peer in peers:
            peer.wait_for("loaded")
        through = ("--relay", net.address(8), net.address(9))
        if elected:  # an open course with masks needs each site's consent
            through += ("--may-be-left-out",)
        small = (f"--course.rounds={ROUNDS}", "--train.steps=1", "--model.loss=./held.py:loss")
        (author.home / "course.toml").symlink_to(tmp_path / "course.toml")
        author.start("--course", "course.toml", *small, *through)
        for peer in others:
            peer.start(*through)
        count = Peer.links if elected else Peer.neighbours
        linked = seconds_until_three(count, peers)
        for peer in peers:
            peer.wait_for('"round": ?[1-9]')
        relays[0].kill()
        peers[3].wait_for("all your links depend on one node")  # alone behind a symmetric NAT, it has no direct link
        asking = f"cd {peers[3].home}; HOME=$PWD {sys.executable} -m p2pfl status"
        until = time.monotonic() + 60  # the command reads a file, which the node writes only now and then
        while "All your links depend on one node" not in (status := net.run(hosts[3], asking)):
            assert time.monotonic() < until, status
        healed = seconds_until_three(count, peers)
        Path("hold").unlink()
        for peer in peers:
            assert peer.process.wait(200) == 0, peer.log.read_text()[-3000:]
    print(f"three neighbours after {linked:.0f} s, and again within {healed:.0f} s of the warning")
    reports = [json.loads(file.read_text()) for peer in peers for file in peer.home.glob("runs/*/report.json")]
    assert [report["model_hash"] for report in reports] == [reports[0]["model_hash"]] * 6
    for near, far in ((peers[2], peers[5]), (peers[5], peers[2])):
        assert near.has_linked_directly(far), "behind one router, even a symmetric one, the link is direct"
    assert not peers[3].has_linked_directly(peers[2]), "two symmetric routers leave only a relay"
    texts = [peer.log.read_text() for peer in peers]
    assert not any("PeerMisbehaved" in text for text in texts)
