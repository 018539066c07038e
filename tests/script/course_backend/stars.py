"""Sites of a star on real sockets, of which the first is the server too."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pfl import Group
from tests.end_to_end.process import free_port


def star(home: Path, sites: int, course: str = 'name = "fedavg"', own: Mapping[int, Any] = {}) -> list[Group]:
    """The sites' groups, without masks. `course`: lines of [course]. `own`: options by index."""
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(sites)]
    file = home / "star.toml"
    file.write_text(f'model.name = "script"\n[course]\nserver_trains = true\n{course}\n')
    usual = {"peers": hosts, "course": file, "masked": False}
    return [
        Group(listen=host, folder=home / f"state-{index}", **usual | own.get(index, {}))
        for index, host in enumerate(hosts)
    ]
