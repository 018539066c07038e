"""A node with --discover, or a stranger that repeats announcements. It runs only inside a network namespace."""

import asyncio
import json
import socket
import sys
from pathlib import Path

from zeroconf import DNSIncoming

from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.crypto.identity import NetworkKey
from p2pfl.host.discovery import Discovery

GROUP = ("224.0.0.251", 5353)


def say(value: object) -> None:
    print(json.dumps(value), flush=True)


async def node(name: str, key: str, discover: str) -> None:
    """Answer each line with the names of the linked peers."""
    listen = ("0.0.0.0:0",) if name.startswith("open") else ()
    given = {"identity": Path(f"{name}.key"), "network_key": Path(key), "discover": discover == "on"}
    process = NodeProcess(ProcessOptions(name=name, listen=listen, **given))
    process.display.line = lambda line: None
    async with process.up() as running:
        while await asyncio.to_thread(sys.stdin.readline):
            say({"id": running.id, "peers": sorted(peer.name for peer in running.peers)})


async def browser(key: str) -> None:
    """Answer each line with the addresses that a node would dial."""
    discovery = Discovery(NetworkKey.load(key))
    while await asyncio.to_thread(sys.stdin.readline):
        say({"found": sorted(discovery.found.values()), "heard": len(discovery._zeroconf.zeroconf.cache.names())})
    await discovery.aclose()


def stranger() -> None:
    """Answer each line with all that was announced. "repeat" sends the announcements again, from this host."""
    heard = []
    with socket.socket(type=socket.SOCK_DGRAM) as wire:
        wire.bind(("", GROUP[1]))
        wire.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton(GROUP[0]) + bytes(4))
        wire.setblocking(False)
        for line in sys.stdin:
            try:
                while packet := wire.recv(9000):
                    heard += [packet] if DNSIncoming(packet).is_response() and packet not in heard else []
            except BlockingIOError:
                pass
            for packet in heard if line.strip() == "repeat" else ():
                wire.sendto(packet, GROUP)
            records = [record for packet in heard for record in DNSIncoming(packet).answers()]
            say({"bytes": b"".join(heard).hex(), "names": sorted({record.name for record in records})})


if __name__ == "__main__":
    role, *arguments = sys.argv[1:]
    stranger() if role == "stranger" else asyncio.run({"node": node, "browser": browser}[role](*arguments))
