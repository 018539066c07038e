"""The settings that a host gives to a script. Each is an option of `p2pfl node`, and an environment variable."""

import os
import re
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Annotated, Any, get_args

import msgspec

from p2pfl.course.runs.tracker_processes import TrackerName, check_trackers
from p2pfl.crypto.identity import written_id
from p2pfl.errors import ConfigError, require
from p2pfl.terminal.options import Repeated

__all__ = ["COURSE_TABLES", "USUAL_FOLDER", "HostSettings", "TopologyChoice", "option_of", "variable_of"]

COURSE_TABLES = ("course", "topology", "compress", "privacy")
"""The tables of a course file whose settings are options for a script."""
USUAL_FOLDER = "state"
"""The folder of a member whose script and command name none."""
_IN_JSON = {"seat": int, "course_settings": dict[str, Any]}
_SWITCH = {"1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}


@dataclass(frozen=True, slots=True, kw_only=True)
class TopologyChoice:
    """The options with which each command for a script chooses its topology. Without them, it runs among peers."""

    course: Path | None = None
    """A course file with the topology and the algorithm. Its settings are options too, also without a file:
    --topology.family star or ring, --topology.file torus-16, --course.name scaffold, --course.fraction 0.5."""
    course_settings: Annotated[dict[str, Any], "hidden"] = field(default_factory=dict)
    """Those options, by their dotted names."""
    unmasked: bool = False
    """Turn secure aggregation off, as two sites or a ring need. The leader, the server or the neighbours then see
    each site's update. Unmasked peers are slower on real lines, since all updates go through the leader."""
    may_be_left_out: bool = False
    """Let a masked run go on while this site is missing; with launch and simulate, any site. The sums with and without
    a site show the others its update and its weight. Without this consent, the run waits for the site."""
    accept: tuple[str, ...] = ()
    """Harms that this site accepts; with launch and simulate, every site. A site stops before a wrong result or a leak,
    and that message names the word."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostSettings(TopologyChoice):
    """They stand for the arguments of `Group`. An empty one is not given."""

    peers: Repeated[str] = ()
    """The addresses of all hosts, with this one's, in the same order on each. A host's place is its group.index.
    With a server: its address alone."""
    name: str = ""
    """The name of this site in messages. A topology file can reserve a place for a name."""
    seat: int | None = None
    """This host's place in the topology of a course; by default a free one. On a star, it is group.index + 1."""
    listen: tuple[str, ...] = ()
    """This host's address, or a port such as :7700; by default its port in --peers."""
    advertise: tuple[str, ...] = ()
    """The address at which others reach this host through a proxy, if that is not in --peers."""
    relay: Repeated[str] = ()
    """Addresses at which `p2pfl relay` runs."""
    dial_only: bool = False
    """Open no port."""
    gone: tuple[str, ...] = ()
    """Hosts that will never return. Use it when too few are left for a majority. It leaves them out, which shows the
    others their data, as `p2pfl leave-out` does."""
    network_key: Path | None = None
    """File with the network's secret key, made by `p2pfl key FILE`, or with an invitation."""
    allow: tuple[str, ...] = ()
    """The ids of the only peers to trust."""
    allow_file: Path | None = None
    """A file with those ids, one in a line."""
    tls_cert: Path | None = None
    """Certificate file, for TLS in addition to the encryption of p2pfl."""
    tls_key: Path | None = None
    """Private key file of the certificate."""
    tls_ca: Path | None = None
    """File with the certificate authorities that must have signed the certificates of other nodes."""
    folder: Path | None = None
    """Keeps this site's identity, votes and results. With --peers, the default is the script's, or else state."""
    run: str = ""
    """The name of the experiment, the same at all sites. Beside run="fold-1" in the script, the run is NAME.fold-1."""
    policy: Path | None = None
    """A file with the rules of this site; by default policy.toml, if it exists."""
    track: tuple[TrackerName, ...] = ()
    """Experiment trackers that get the pooled numbers: tensorboard, mlflow, wandb. Each reads its usual variables."""
    metrics_open: bool = False
    """Serve /healthz and /metrics to other hosts as well."""
    metrics_off: bool = False
    """Do not serve them on the site's own port."""
    metrics_listen: str = ""
    """Serve the pages on a port of their own, such as :9400."""
    live_token: Path | None = None
    """A file with the token for the live page; it is created if it does not exist."""

    def __post_init__(self) -> None:
        require(
            not (self.allow and self.allow_file), "--allow and --allow-file are both given; put all ids in the file"
        )
        known = get_args(TrackerName)
        for name in self.track:
            require(name in known, f"{variable_of('track')} has {name!r}; choose from {', '.join(known)}")
        check_trackers(self.track)

    @classmethod
    def here(cls) -> HostSettings:
        """Those in the environment of this process. Raises UserError."""
        texts = {each: os.environ.get(variable_of(each.name), "").strip() for each in fields(cls)}
        return cls(**{each.name: _parsed(each.name, text, each.default) for each, text in texts.items() if text})

    @property
    def given(self) -> dict[str, Any]:
        """The settings that are not empty, by name."""
        values = {each.name: getattr(self, each.name) for each in fields(HostSettings)}
        return {name: value for name, value in values.items() if value != getattr(HostSettings(), name)}

    @property
    def environment(self) -> dict[str, str]:
        """The variables from which `here` reads these settings."""
        given = self.given
        if self.allow:  # without the names, whose spaces would split an entry
            given["allow"] = tuple(map(written_id, self.allow))
        return {variable_of(name): _text_of(value) for name, value in given.items()}


def variable_of(name: str) -> str:
    """The environment variable of a setting."""
    return f"P2PFL_{name.upper()}"


def option_of(name: str) -> str:
    """The option of a setting."""
    return f"--{name.replace('_', '-')}"


def _parsed(name: str, text: str, default: object) -> Any:
    if name in _IN_JSON:
        try:
            return msgspec.json.decode(text, type=_IN_JSON[name])
        except msgspec.DecodeError as error:
            raise ConfigError(f"{variable_of(name)} is {text!r:.100} ({error}); correct it, or unset it") from None
    if name == "allow":
        text = re.sub(r":\s+", ":", text)  # `north: ID` is one entry
    if isinstance(default, tuple):
        return tuple(text.replace(",", " ").split())
    if isinstance(default, bool):
        require(text.lower() in _SWITCH, f"{variable_of(name)} is {text!r}; it must be 1 or 0")
        return _SWITCH[text.lower()]
    return Path(text).expanduser() if default is None else text


def _text_of(value: object) -> str:
    if isinstance(value, Path):
        return str(value.expanduser().absolute())  # the script may change its working folder
    if isinstance(value, dict):
        return msgspec.json.encode(value).decode()
    return " ".join(value) if isinstance(value, tuple) else str(value)
