"""The command `p2pfl status`: shows how the run of a node stands, by its address or its run folder."""

import asyncio
import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing, nullcontext
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from urllib.parse import parse_qs

import aiohttp
import msgspec
from rich.live import Live
from rich.text import Text

from p2pfl.course.run_files import REPORT, STATUS
from p2pfl.course.runs.fetched_scripts import fetched_runs
from p2pfl.course.runs.rehearsals import REHEARSAL
from p2pfl.course.runs.script_folders import (
    course_home,
    course_runs,
    is_launched,
    is_of_script,
    member_folder,
    members_in,
    scripts_in,
)
from p2pfl.course.status.stored import read_result, saved_status, status_of, stored_status
from p2pfl.errors import ConfigError, PeerUnreachable, require
from p2pfl.host.monitoring.status import NodeStatus
from p2pfl.host.monitoring.status_file import GROUP_STATUS, SILENT_SECONDS, aged, is_in_group, silent
from p2pfl.host.token_file import read_token
from p2pfl.link.address import PATH, parse_address
from p2pfl.link.web.pages import system_words
from p2pfl.link.web.tls import TlsSettings
from p2pfl.results.status_text import status_text
from p2pfl.terminal.console import plain_console
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.options import Positional
from p2pfl.terminal.parser import parse
from p2pfl.text import json_line, shell_word

__all__ = ["status_command"]

Statuses = AsyncGenerator[NodeStatus]

_RUNS = Path("runs")
_EVERY_SECONDS = 1.0
_MAX_BYTES = 16 << 20  # of one status
_REFUSALS: dict[int, str] = {
    HTTPStatus.UNAUTHORIZED: "needs its token; copy the node's token file, and name it with --live-token FILE",
    HTTPStatus.FORBIDDEN: "answers only its own user; start it with --live-token FILE, and give a copy of it here",
    HTTPStatus.NOT_FOUND: (
        "shows no status to this host; start it with --live-token FILE, and give a copy of "
        "that file here. On its own host, give its run folder or :PORT"
    ),
}


@dataclass(frozen=True, slots=True)
class StatusOptions:
    """Show how a run stands: its round, sites and their links, accuracy, traffic, privacy, disk and memory."""

    target: Positional[str] = ""
    """The address of a node, such as :7700, a run folder, or the folder of a script's site; by default the run that
    was written last, in --runs or in a site's folder here."""
    watch: bool = False
    """Update every second, until the run has finished."""
    json: bool = False
    """One JSON object per status instead of text."""
    runs: Path = _RUNS
    """The folder with the runs."""
    live_token: Path | None = None
    """A copy of the node's token file."""
    tls_ca: Path | None = None
    """For a node with TLS: the CA of its certificate."""
    tls_cert: Path | None = None
    """A certificate, for a node that asks for one."""
    tls_key: Path | None = None
    """The private key of that certificate."""


def status_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options = parse(StatusOptions, arguments, "p2pfl status")
    asyncio.run(_show(_statuses(options), watch=options.watch, as_json=options.json))
    return Exit.DONE


def _statuses(options: StatusOptions) -> Statuses:
    """Raises ConfigError."""
    means_course = not options.target and any(options.runs.glob("*/course.json"))
    if not means_course and is_in_group(Path(options.target)):
        return _of_group(Path(options.target))
    folder = _folder(options.target, options.runs)
    if folder is None:
        return _of_node(options)
    if is_in_group(folder):
        return _of_group(folder)
    if is_launched(folder):
        member = member_folder(folder)
        return _of_group(member) if is_in_group(member) else _of_folder(member)
    return _of_simulation(folder, folder.resolve().name) if is_of_script(folder) else _of_folder(folder)


async def _show(statuses: Statuses, *, watch: bool, as_json: bool) -> None:
    console = plain_console()
    in_place = watch and console.is_terminal and not as_json
    console.soft_wrap = not in_place
    with Live(console=console, auto_refresh=False) if in_place else nullcontext() as screen:
        async with aclosing(statuses):
            async for status in statuses:
                if screen is not None:
                    screen.update(Text(status_text(status)), refresh=True)
                else:
                    text = json_line(msgspec.json.encode(status)) if as_json else f"{status_text(status)}\n"
                    sys.stdout.write(text + "\n" * (watch and not as_json))
                    sys.stdout.flush()
                if not watch or status.state == "finished":
                    return


def _folder(target: str, runs: Path) -> Path | None:
    """The run folder that the user means; None for an address. Raises ConfigError."""
    if not target:
        files = [*runs.glob(f"*/{STATUS}"), *runs.glob("*/log.txt")]
        written = {file: file.parent for file in files}
        for folder in scripts_in(runs):
            written |= dict.fromkeys((*folder.glob(REHEARSAL), *members_in(folder), *course_runs(folder)), folder)
        if runs == _RUNS:  # The others suggest the bare command for a lost site, since they do not know its folder.
            for folder in (Path(), *Path().glob("*/")):
                written |= dict.fromkeys((*folder.glob(GROUP_STATUS), *course_runs(folder)), folder)
        require(bool(written), f"there is no run in {runs}; give a run folder, or an address such as :7700")
        return written[max(written, key=lambda path: path.stat().st_mtime)]
    places = (Path(target), runs / target)
    found = next((path for path in places if (path / "course.json").is_file() or is_of_script(path)), None)
    neither = f"{target} is neither a run folder nor an address; write runs/NAME, a group's folder, or HOST:PORT"
    if course_home(Path(target), "").parent.is_dir():
        neither = f"{target} has no round yet, since not all sites have come; for their number, see the server's output"
    if fetched_runs(Path(target)):
        neither = f"{target} is the result of a job, and has no status; see `p2pfl report {shell_word(target)}`"
    require(found is not None or ":" in target or target.isdecimal(), neither)
    return found


async def _of_folder(folder: Path) -> Statuses:
    while True:
        status = saved_status(folder)
        if status is None or (status.state != "finished" and (folder / REPORT).exists()):
            status = stored_status(folder)
        yield aged(status, folder / STATUS)
        await asyncio.sleep(_EVERY_SECONDS)


async def _of_group(folder: Path) -> Statuses:
    from p2pfl.course.status.stored_group import FolderStatus  # noqa: PLC0415 - loads a whole node

    status = FolderStatus(folder)
    while True:
        yield status()
        await asyncio.sleep(_EVERY_SECONDS)


async def _of_simulation(folder: Path, name: str) -> Statuses:
    while True:
        yield status_of(read_result(folder, name, may_be_empty=True))
        await asyncio.sleep(_EVERY_SECONDS)


async def _of_node(options: StatusOptions) -> Statuses:
    """The statuses of a node. Once it has answered, a lost connection is tried again."""
    target, _, query = options.target.partition("?")  # it may be the URL of the page
    target = target.replace("http://", "ws://").replace("https://", "wss://").removesuffix("/live")
    address = parse_address(target, tls=options.tls_ca is not None)
    url = f"{'https' if address.tls else 'http'}://{address.label}{address.path.removesuffix(PATH).rstrip('/')}"
    token = read_token(options.live_token) if options.live_token else parse_qs(query).get("token", [""])[0]
    require(token.isprintable(), "the token in the address has control characters; copy it again")
    tls = TlsSettings(options.tls_cert, options.tls_key, options.tls_ca).client_context() if address.tls else True
    last: NodeStatus | None = None
    async with aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(ssl=tls),
        headers={"Authorization": f"Bearer {token}"} if token else {},
        timeout=aiohttp.ClientTimeout(connect=SILENT_SECONDS, sock_read=SILENT_SECONDS),
        read_bufsize=_MAX_BYTES,
    ) as session:
        while True:
            try:
                async with aclosing(_read(session, url, follow=options.watch)) as statuses:
                    async for last in statuses:
                        yield last
            except PeerUnreachable:
                if last is None:
                    raise
                yield silent(last)
            await asyncio.sleep(_EVERY_SECONDS)


async def _read(session: aiohttp.ClientSession, url: str, *, follow: bool) -> Statuses:
    """The statuses of one connection. Raises ConfigError if the node refuses, and PeerUnreachable at the end."""
    try:
        async with session.get(f"{url}/live/{'events' if follow else 'status'}", allow_redirects=False) as response:
            if response.status in _REFUSALS:
                raise ConfigError(f"the node at {url} {_REFUSALS[response.status]}")
            reason = f"its answer has the HTTP status {response.status}"
            while response.status == HTTPStatus.OK and (line := await response.content.readline()):
                if line.strip():
                    yield msgspec.json.decode(line.removeprefix(b"data: "), type=NodeStatus)
    except aiohttp.ClientSSLError as error:
        raise ConfigError(f"TLS with {url} failed; check the address, or name the node's CA with --tls-ca") from error
    except aiohttp.ClientConnectorError as error:
        reason = system_words(error.os_error)
    except aiohttp.ClientError, TimeoutError:
        reason = "it does not answer" + " (with TLS, write https://)" * url.startswith("http:")
    except msgspec.DecodeError, aiohttp.http.HttpProcessingError:
        reason = "its answer is not that of a p2pfl node"
    raise PeerUnreachable(f"no status from {url}: {reason}; check that a node listens there, or give its run folder")
