"""The command `p2pfl view`: shows stored runs on the live page. Needs no torch."""

import asyncio
import os
import signal
import sys
import threading
import webbrowser
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

from p2pfl.course.runs.group_runs import group_runs
from p2pfl.course.runs.script_folders import is_launched, member_folder
from p2pfl.course.runs.summaries import run_names
from p2pfl.course.runs.sweep_methods import seeds_in
from p2pfl.course.status.sent import read_sent
from p2pfl.course.status.stored_group import FolderStatus
from p2pfl.course.status.stored_runs import answer_about, folder_named, runs_in
from p2pfl.errors import require
from p2pfl.host.monitoring.routes import live_routes
from p2pfl.host.monitoring.status_file import is_in_group
from p2pfl.host.token_file import new_token
from p2pfl.link.address import Address, is_loopback, parse_address
from p2pfl.link.tcp.local_users import tells_users
from p2pfl.link.web.pages import PagePort, PageRoute, Pages
from p2pfl.rounds.stopping import Goal
from p2pfl.system.forks import handle_signals
from p2pfl.terminal.options import Positional
from p2pfl.terminal.parser import parse
from p2pfl.terminal.shared_options import GoalOptions

__all__ = ["view_command"]


@dataclass(frozen=True, slots=True)
class ViewOptions(GoalOptions):
    """Show a stored run in the browser, or compare several. The page is served until you press Ctrl-C."""

    runs: Positional[tuple[Path, ...]] = (Path("runs"),)
    """The folders of runs or sweeps, a folder of runs to list, the folder of a script's site, or runs/NAME in it."""
    listen: str = ":0"
    """The address of the page, as HOST:PORT; by default a free port for this host only."""
    browser: bool = True
    """Open the page in a browser, besides printing its address."""


def view_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options = parse(ViewOptions, arguments, "p2pfl view")
    require("/" not in options.listen, f"--listen is {options.listen!r}; write HOST:PORT, or :PORT for this host")
    address, goal = parse_address(options.listen), Goal(options.metric, options.best, target=options.target)
    token = "" if is_loopback(address.host) and tells_users() else new_token()
    first = _followed(options.runs[0]) if options.runs else None
    status = None
    if first and len(options.runs) == 1 and is_in_group(first) and len(group_runs(first)) <= 1:
        status = FolderStatus(first)
        status()  # a mistake is reported here, not in the browser
        fragment = "now"
    else:
        folders, chosen = _folders(options.runs)
        if chosen:
            answer_about(folders, chosen, goal)  # as above
        fragment = urlencode({"run": chosen}, doseq=True) or "runs"
    routes = _stored_routes(options.runs, goal, token, status)
    query = f"?token={token}" if token else ""
    asyncio.run(_serve(address, Pages(routes=routes), f"/live{query}#{fragment}", browser=options.browser))
    return 0


def _stored_routes(
    paths: Sequence[Path], goal: Goal, token: str, status: FolderStatus | None = None
) -> dict[str, PageRoute]:
    """Each request looks for the runs anew, so that a reload lists those that were added."""
    at_start = _folders(paths)[0]

    def known() -> dict[str, Path]:
        """A second run in a site's folder renames the first, and an open page still asks by the old name."""
        return at_start | _folders(paths)[0]

    return live_routes(
        status,
        lambda names: answer_about(known() if names else _folders(paths)[0], names, goal),
        lambda run, skip: read_sent(_followed(folder_named(known(), run)), skip),
        token,
    )


def _followed(path: Path) -> Path:
    """A launched script is shown as its furthest member."""
    return member_folder(path) if is_launched(path) else path


def _folders(paths: Sequence[Path]) -> tuple[dict[str, Path], list[str]]:
    """All runs that the page may show by name, and the names of those that it opens with."""
    found: list[Path] = []
    named: list[Path] = []
    for path in paths:
        inside, seeds = list(runs_in(path).values()), seeds_in(path)
        found += [*inside, *seeds, path] if seeds else inside or [path]  # the list has each run of a sweep too
        if seeds or not inside or (len(inside) == 1 and is_in_group(path)):
            named.append(found[-1])
    folders = dict(zip(run_names(found), found, strict=True))
    return folders, [name for name, path in folders.items() if path in named]


async def _serve(where: Address, pages: Pages, path: str, *, browser: bool) -> None:
    stop = asyncio.Event()
    with suppress(NotImplementedError):  # on Windows, Ctrl-C raises KeyboardInterrupt instead
        handle_signals(asyncio.get_running_loop(), (signal.SIGINT, signal.SIGTERM), stop.set)
    with closing(await PagePort.open(where, pages)) as port:
        url = port.address + path
        sys.stdout.write(f"open {url}\nCtrl-C stops serving the page\n")
        sys.stdout.flush()
        if browser and _has_desktop():  # some browsers return only when they are closed
            threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()
        await stop.wait()


def _has_desktop() -> bool:
    """Whether a person runs this on a desktop. Elsewhere, Python would start a text browser in the terminal."""
    graphical = sys.platform == "darwin" or any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY")))
    return graphical and sys.stdout.isatty()
