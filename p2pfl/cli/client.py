"""The command `p2pfl client`: joins a course with the user's own training function, or with a client for Flower.

It does not need torch.
"""

from dataclasses import dataclass, field
from functools import partial

from p2pfl.course.client.array_client import ArrayClient, JoinedCourse
from p2pfl.course.client.flower.client_app import FlowerApp
from p2pfl.course.hosting.node_process.process import HostProgram, Preview, run_program
from p2pfl.course.hosting.node_process.process_options import SiteOptions
from p2pfl.errors import require
from p2pfl.learn.import_path import load_callable
from p2pfl.privacy.policy_reader import read_policy
from p2pfl.terminal.help import HelpPage
from p2pfl.terminal.options import Flat
from p2pfl.terminal.parser import last_value, parse

__all__ = ["ClientOptions", "client_command"]

_HELP = HelpPage("peers fit score flower name network-key policy dry-run fresh verbose json")


@dataclass(frozen=True, slots=True)
class FlowerOptions:
    """Run a client that was written for Flower."""

    flower: str = ""
    """Your ClientApp or client_fn, as ./client_app.py:app or package.module:name, instead of --fit. It runs unchanged;
    see docs/how-to/flower.md."""
    run_config: tuple[str, ...] = ()
    """Settings for the Flower app, such as local-epochs=3. They replace those in its pyproject.toml."""
    node_config: tuple[str, ...] = ()
    """Settings of this node for the Flower app, such as partition-id=0. By default, partition-id and num-partitions
    follow from the seat."""
    message_config: tuple[str, ...] = ()
    """Settings that the app's own strategy would send with each message, such as momentum=0.9. The value ROUND stands
    for the number of the round."""


@dataclass(frozen=True, slots=True)
class ClientOptions:
    """Join a course with your own training function over numpy arrays, or with a Flower app. It does not need torch."""

    fit: str = ""
    """Your training function, as package.module:function or ./file.py:function. docs/reference/courses.md
    describes its arguments."""
    score: str = ""
    """Your evaluation function, for courses whose sites evaluate. It takes the arrays of a model, and returns loss,
    accuracy and number of examples."""
    flower: Flat[FlowerOptions] = field(default_factory=FlowerOptions)
    node: Flat[SiteOptions] = field(default_factory=SiteOptions)

    def check(self) -> None:
        """Raise ConfigError if options are missing or exclude each other."""
        flower = self.flower.flower
        missing = "--fit is missing; name your training function, or a Flower app with --flower"
        require(bool(self.fit or flower), missing)
        require(not (flower and (self.fit or self.score)), "--flower is a whole client; leave out --fit and --score")
        alone = "--peers is missing; give the address of a node of the course that you want to join"
        require(bool(self.node.peers) or self.node.finds_peers, alone)


def client_command(arguments: list[str]) -> int:
    """Run the command: parse options, run the client, handle signals. Returns the exit code; raises UserError."""
    usual = ClientOptions(node=SiteOptions(**read_policy(last_value("--policy", arguments))))
    options = parse(ClientOptions, arguments, "p2pfl client", usual, _HELP)
    options.check()
    if options.flower.flower:
        flower = options.flower
        app = FlowerApp(flower.flower, flower.run_config, flower.node_config, flower.message_config)
        make = partial(ArrayClient, fit=app.fit, score=app.score, entered=partial(_enter, app))
    else:
        score = load_callable("--score", options.score) if options.score else None
        make = partial(ArrayClient, fit=load_callable("--fit", options.fit), score=score, path=options.fit)

    def program(node: SiteOptions) -> HostProgram:
        client = make(node)
        return Preview(client.node, client.preview) if node.dry_run else client

    return run_program(options.node, program)


def _enter(app: FlowerApp, entry: JoinedCourse) -> None:
    """Tell a Flower app its place among the seats that train."""
    place = entry.trainers.index(entry.seat) if entry.seat in entry.trainers else 0
    app.enter(entry.seat, len(entry.trainers), entry.state, place=place)
