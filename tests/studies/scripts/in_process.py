"""Runs a job whose scripts are tasks on virtual time, so that a wiretap sees their packets.

The services, their plans and the places that they give are real. Only the child processes and their sockets are not.
"""

import asyncio
from contextvars import ContextVar
from pathlib import Path

from p2pfl.crypto.signing import IdentitySigner
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.script.places import placing
from p2pfl.studies.runners import children, script_child

_HOST = ContextVar("host")


def run_scripts_as_tasks(monkeypatch, script):
    """`script`: a coroutine function, which gets the name of its site. The job goes on until it is cancelled."""
    network = MemoryNetwork(lambda *_: 0.01)

    def transport(folder, keys, identity, addresses, caps, **settings):
        return network.transport(identity.peer_id, caps, IdentitySigner(identity))

    async def run_here(command, log, limits):
        host = script_child.host_of(Path(command[-1]))
        _HOST.set(host)
        await script(Path(host.plan.home).name)
        await asyncio.Event().wait()

    monkeypatch.setattr(placing, "job_host", _HOST.get)
    monkeypatch.setattr(script_child, "ChildTransport", transport)
    monkeypatch.setattr(children, "run_limited", run_here)
