"""The course that a hub offers for a Flower app, and what a site accepts of it. This module does not need flwr.

A site always runs the app in its own folder. The course only tells which app that must be, and how it is configured.
"""

import hashlib
import shlex
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
import orjson
from msgspec import Meta, Struct

from p2pfl.course.catalogue import FLOWER
from p2pfl.course.client.flower.project import FlowerProject, Setting, arguments_of
from p2pfl.course.policy.rules import Breach
from p2pfl.errors import ConfigError, require
from p2pfl.privacy.policy import Policy

__all__ = ["AppCourse", "app_breaches", "run_id_of"]

_ROUNDS = ("num-server-rounds", "num_server_rounds", "num-rounds", "num_rounds")
_UNSEEN = "the policy cannot see into the messages of a Flower app"


class AppCourse(Struct, frozen=True, kw_only=True):
    """The table [course] of a Flower app."""

    name: str = FLOWER
    app: str
    version: str
    nodes: Annotated[int, Meta(ge=1)]
    """The number of clients."""
    rounds: Annotated[int, Meta(ge=0)]
    """The number of rounds, if a setting of the app tells it; else 0."""
    run_config: dict[str, Setting]
    """The numbers and switches in the hub's run_config, and all settings of its command line."""

    @classmethod
    def of(cls, project: FlowerProject, nodes: int) -> AppCourse:
        """The course of the app in this project."""
        config = project.run_config
        rounds = next((value for name in _ROUNDS if type(value := config.get(name)) is int), 0)
        told = {
            name: value for name, value in config.items() if not isinstance(value, str) or name in project.overrides
        }
        for name, value in told.items():
            require(not _is_number(value) or abs(float(value)) < 2**63, f"{name} is {value}; give a smaller number")
        return cls(app=project.name, version=project.version, nodes=nodes, rounds=max(0, int(rounds)), run_config=told)

    @property
    def tables(self) -> dict[str, Any]:
        """The course as nested tables, with what run folders and joining nodes expect of any course."""
        topology = {"n": self.nodes + 1, "file": "", "text": ""}
        tables = {"course": msgspec.to_builtins(self), "topology": topology, "data": {"source": "app"}}
        return dict(orjson.loads(orjson.dumps(tables)))

    @property
    def needs_consent(self) -> dict[str, Setting]:
        """The texts and switches that the hub sets."""
        return {name: value for name, value in self.run_config.items() if not _is_number(value)}

    def run_config_at(self, project: FlowerProject) -> dict[str, Setting]:
        """The run_config of a site: its own, with the hub's numbers where its user has not given others.

        A text or a switch may make the app open a file or dial a service, so the hub cannot set it. Raises ConfigError
        if the site has another app, or another such setting.
        """
        require(
            self.app == project.name,
            f"the hub runs the app {self.app[:100]!r}, but {project.folder} has {project.name!r}; name its folder",
        )
        config, unaccepted = project.run_config, []
        for name, value in self.run_config.items():
            missing = f"the hub's app has a setting {name[:100]!r} that {project.folder} lacks; get the same version"
            require(name in config, missing)
            if name in project.overrides or config[name] == value:
                continue
            if _is_number(value) and _is_number(config[name]):
                config[name] = value
            else:
                unaccepted.append(name)
        if unaccepted:
            option = shlex.join(arguments_of({name: self.run_config[name] for name in unaccepted}))
            raise ConfigError(
                f"the hub sets {', '.join(unaccepted)}, but only this site may set texts and switches; "
                f"if you agree, add {option}, or give values of your own"
            )
        return config

    def node_config(self, seat: int, own: Mapping[str, Setting]) -> dict[str, Setting]:
        """The node_config of the client in a seat: its place among the clients, and the user's `own` settings."""
        return {"partition-id": seat - 1, "num-partitions": self.nodes, **own}


def _is_number(value: object) -> bool:
    return type(value) in (int, float)


def run_id_of(run: str) -> int:
    """Flower's id of the run with this name."""
    return int.from_bytes(hashlib.blake2b(run.encode(), digest_size=7).digest())


def app_breaches(policy: Policy) -> list[Breach]:
    """The rules of a policy that no Flower app is known to keep. Those that demand a protection bind."""
    noise = ['require = "noise"'] * (policy.require == "noise")
    of_data = {"min_rows": policy.min_rows, "columns": policy.columns, "values": policy.values, "person": policy.person}
    found = [
        Breach(rule, f"the policy has {rule}, but {_UNSEEN}; check the app's own protection, then remove the rule")
        for rule in (*policy.sum_rules, *noise, *policy.epsilon_rules)
    ]
    if not (found or policy.unmasked):
        shown = "p2pfl cannot mask the messages of a Flower app, so the hub would see this site's updates"
        found.append(Breach("unmasked", f"{shown}; run the client in a masked course, or accept it with --unmasked"))
    if unchecked := ", ".join(filter(of_data.get, of_data)):
        duty = f"{_UNSEEN}, so the app itself must keep to {unchecked}"
        found.append(Breach(unchecked, duty, binding=False, is_note=True))
    return found
