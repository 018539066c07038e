"""The command `p2pfl flower`: runs a whole Flower app, in one process or on hosts. It does not need torch."""

import asyncio
import sys
from dataclasses import dataclass, field
from pathlib import Path

from p2pfl.bounds import bounded, check_bounds
from p2pfl.course.client.flower.course import AppCourse
from p2pfl.course.client.flower.hosts import AppHub, AppSite, Quorum
from p2pfl.course.client.flower.project import FlowerProject, read_settings
from p2pfl.course.client.flower.simulation import simulate_app
from p2pfl.course.hosting.node_process.network_access import hub_key, hub_options, invited, leading_words
from p2pfl.course.hosting.node_process.process import HostProgram, Preview, run_program
from p2pfl.course.hosting.node_process.process_options import ProcessOptions, SiteOptions
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.errors import require
from p2pfl.node.credentials.invitation import is_invitation
from p2pfl.privacy.policy_reader import read_policy
from p2pfl.terminal.console import Display
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.help import HelpPage
from p2pfl.terminal.options import Flat
from p2pfl.terminal.parser import last_value, parse, wants_help

__all__ = ["FlowerHostOptions", "FlowerJoinOptions", "FlowerSimulateOptions", "flower_command"]

_USAGES = {
    "simulate": "p2pfl flower simulate APP",
    "host": "p2pfl flower host APP",
    "join": "p2pfl flower join INVITATION APP",
}
_ABOUT = (
    "Run a whole Flower app, with its ServerApp and its strategy. APP is the folder with its pyproject.toml.\n"
    "Each of these commands has a --help of its own."
)


@dataclass(frozen=True, slots=True)
class FlowerSimulateOptions:
    """Run a Flower app in one process, without Ray. APP is the folder with its pyproject.toml."""

    nodes: int = 10
    """The number of clients."""
    run_config: tuple[str, ...] = ()
    """Settings for the app, such as num-server-rounds=5, or a TOML file. They replace those in its pyproject.toml."""
    node_config: tuple[str, ...] = ()
    """Settings for every client, besides partition-id and num-partitions."""
    runs: Path = Path("runs")
    """Folder in which run folders are made."""
    run: str = ""
    """Name of the run folder; by default course, hash and date."""
    json: bool = False
    """One JSON object per line on stdout instead of text."""


@dataclass(frozen=True, slots=True)
class FlowerHostOptions:
    """Run the ServerApp of a Flower app, and show the sites how to join. APP is the folder with its pyproject.toml."""

    nodes: int = bounded(2, least=1)
    """The number of clients."""
    min_nodes: int | None = None
    """Start the ServerApp when so many clients have joined; by default all."""
    rejoin_seconds: float = bounded(60.0, least=0)
    """The time that a message waits for a client without a link. Then the ServerApp gets an error as the reply."""
    run_config: tuple[str, ...] = ()
    """Settings for the app, such as num-server-rounds=5. They replace those in its pyproject.toml. The sites take over
    numbers; texts and switches need their consent."""
    node: Flat[ProcessOptions] = field(default_factory=ProcessOptions)


@dataclass(frozen=True, slots=True)
class FlowerJoinOptions:
    """Run the ClientApp in the folder APP for a hub. The same command resumes after an interruption."""

    run_config: tuple[str, ...] = ()
    """Settings for the app, such as local-epochs=3. They replace those in its pyproject.toml, and those of the hub."""
    node_config: tuple[str, ...] = ()
    """Settings of this node for the app, such as data-path=rows.csv. By default, partition-id and num-partitions follow
    from the seat."""
    node: Flat[SiteOptions] = field(default_factory=SiteOptions)


def flower_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError, and SystemExit after --help."""
    action, (words, rest) = "".join(arguments[:1]), leading_words(arguments[1:])
    if action not in _USAGES and (not arguments or wants_help(arguments)):
        sys.stdout.write("usage: " + "\n       ".join(f"{each} [OPTIONS]" for each in _USAGES.values()))
        sys.stdout.write(f"\n\n{_ABOUT}\n")
        raise SystemExit(0)
    require(action in _USAGES, f"there is no command flower {action!r}; write one of {', '.join(_USAGES)}")
    wanted = len(words) == 1 or (bool(words) and action == "join") or wants_help(rest)
    require(wanted, f"APP must be one folder, before the options; write {_USAGES[action]} [OPTIONS]")
    return {"simulate": _simulate, "host": _host, "join": _join}[action](words, rest)


def _simulate(words: list[str], rest: list[str]) -> int:
    options = parse(FlowerSimulateOptions, rest, "p2pfl flower simulate", page=HelpPage(usage=_USAGES["simulate"]))
    require(options.nodes >= 1, f"--nodes is {options.nodes}; it must be at least 1")
    project = FlowerProject.read(Path(words[0]), options.run_config)
    course, node_config = AppCourse.of(project, options.nodes), read_settings("--node-config", options.node_config)
    apps = project.load("serverapp"), project.load("clientapp")
    display = Display(as_json=options.json, total=0, bar=False)
    with RunFolder(options.runs, course.tables, options.run) as folder, display:
        asyncio.run(simulate_app(apps, course, (project.run_config, node_config), folder, display))
    return Exit.DONE


def _host(words: list[str], rest: list[str]) -> int:
    usual = FlowerHostOptions(node=ProcessOptions(**hub_options()))
    page = HelpPage("nodes min-nodes run-config listen advertise name verbose json", _USAGES["host"])
    options = parse(FlowerHostOptions, rest, "p2pfl flower host", usual, page)
    check_bounds(options, "--")
    nodes = options.nodes
    least = nodes if options.min_nodes is None else options.min_nodes
    require(1 <= least <= nodes, f"--min-nodes is {least}; it must be between 1 and --nodes, which is {nodes}")
    require(bool(options.node.listen), "--listen is empty; give an address, such as 0.0.0.0:7700")
    require(options.node.network_key is not None, "--network-key is missing; name a file, or omit the option")
    require(not options.node.seat, f"--seat is {options.node.seat}, but the hub of a Flower app has seat 0; omit it")
    project = FlowerProject.read(Path(words[0]), options.run_config)
    if not last_value("--network-key", rest):
        hub_key()
    return run_program(options.node, lambda node: AppHub(node, project, Quorum(nodes, least, options.rejoin_seconds)))


def _join(words: list[str], rest: list[str]) -> int:
    page = HelpPage("run-config node-config name policy dry-run fresh verbose json", _USAGES["join"])
    if wants_help(rest):  # before an invitation is stored
        parse(FlowerJoinOptions, rest, "p2pfl flower join", page=page)
    *invitation, folder = words
    require(not is_invitation(folder), f"APP is missing; write {_USAGES['join']}")
    site = SiteOptions(**read_policy(last_value("--policy", rest)), **invited(" ".join(invitation)))
    options = parse(FlowerJoinOptions, rest, "p2pfl flower join", FlowerJoinOptions(node=site), page)
    require(not options.node.track, "--track needs metrics, which only the hub of a Flower app has; omit it")
    project = FlowerProject.read(Path(folder), options.run_config)
    node_config = read_settings("--node-config", options.node_config)

    def program(node: SiteOptions) -> HostProgram:
        site = AppSite(node, project, node_config)
        return Preview(site.node, site.preview) if node.dry_run else site

    return run_program(options.node, program)
