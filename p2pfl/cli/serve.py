"""The command `p2pfl serve`: a site or an analyst that stays online."""

from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from p2pfl.course.hosting.node_process.network_access import (
    SITE_IDENTITY,
    accepted_last,
    hub_key,
    hub_options,
    invited,
    leading_words,
)
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.run_files import SITE_STATE
from p2pfl.errors import ConfigError
from p2pfl.privacy.host_ledgers import usual_folder
from p2pfl.terminal.help import HelpPage
from p2pfl.terminal.options import Hidden, Repeated
from p2pfl.terminal.parser import parse, wants_help

__all__ = ["ServeOptions", "serve_command"]

_HELP = HelpPage(
    "data name listen advertise relay verbose json",
    "p2pfl serve [INVITATION]",
    "Stay online, and answer the jobs of studies under the rules in site.toml. The first site starts without an "
    "invitation, and admits each other one with `p2pfl invite --name NAME`. The same command resumes.",
)


@dataclass(frozen=True, slots=True)
class ServeOptions(ProcessOptions):
    """The options of a standing site. Its rules are in site.toml."""

    data: Repeated[str] = ()
    """NAME=FILE: offer a table under the name that all sites use for it, and add it to site.toml."""
    privacy_ledgers: Path = field(default_factory=usual_folder)
    """Folder of the privacy ledgers. Never delete it."""
    patience_seconds: Hidden[float] = 0.0
    fresh: Hidden[bool] = True  # the runs of this folder are not the service's


def serve_command(arguments: list[str]) -> int:
    """Run `p2pfl serve`. Returns the exit code; raises UserError."""
    words, rest = leading_words(arguments)
    values = {**hub_options(), "name": "founder"}
    if not wants_help(rest) and (words or accepted_last()):
        values = {**invited(" ".join(words)), "identity": SITE_IDENTITY}
    elif "--dial-only" in rest:
        del values["listen"]
    options = parse(ServeOptions, rest, "p2pfl serve", ServeOptions(**values), _HELP)
    with suppress(OSError):  # tells `p2pfl invite` of this service before the slow imports; JobStore reports a failure
        for folder in (SITE_STATE.parent, SITE_STATE):
            folder.mkdir(0o700, exist_ok=True)
    from p2pfl.course.hosting.node_process.process import run_program  # noqa: PLC0415 - loads the node, which --help does not need
    from p2pfl.studies.service.serve import ServingSite  # noqa: PLC0415 - as above
    from p2pfl.studies.sites.site_file import add_data  # noqa: PLC0415 - as above

    try:
        add_data(Path.cwd(), options.data)
    except OSError as error:
        raise ConfigError(f"site.toml cannot be written ({error.strerror}); use a folder of yours") from error
    if "peers" not in values:
        hub_key()
    return run_program(options, lambda given: ServingSite(given, given.privacy_ledgers))
