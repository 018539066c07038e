"""The command `p2pfl leave-out`: lets a run go on without a site. The running node reads the files it writes."""

import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pfl.cli.masked_runs import MaskedRun, masked_runs
from p2pfl.errors import ConfigError, CourseError, require
from p2pfl.sums.absence_rule import StoredConsents
from p2pfl.sums.absences.left_out import OWN, store_left_out
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.options import Positional
from p2pfl.terminal.parser import parse
from p2pfl.text import one_line

__all__ = ["leave_out_command"]

_READ_SECONDS = 6.0  # a running node looks at its folder three times within them
_PASS_SECONDS = 30.0  # for its peers to answer; a silent one loses its link well before
_POLL_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class LeaveOutOptions:
    """Let a run go on without a site. Masked sums with and without it then show its update and its weight.

    Run it at each of the other sites, or without SITES at the site that leaves. It needs no restart, and ends the wait
    for a site that is dead, hangs or has never come. The consent holds for the rest of that run, and cannot be undone.
    """

    folder: Positional[Path]
    """This site's folder, such as state; the run folder of a course or of `p2pfl launch`; or the folder of a job."""
    sites: Positional[tuple[str, ...]] = ()
    """The sites to leave out, each by its name, its address or the start of its id. Without them: this site itself."""
    run: str | None = None
    """The name of the run; by default the one that was started last."""


def leave_out_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError, JournalError and CourseError."""
    options = parse(LeaveOutOptions, arguments, "p2pfl leave-out")
    folder = options.folder.expanduser()
    try:
        runs = masked_runs(folder, options.run)
        require(
            all(run.consents().site for run in runs if run.has_rule),
            f"FOLDER: {folder} is that of a server, which cannot consent for its sites; run this command at each site",
        )
        if options.sites:
            _leave_out(runs, options.sites)
        else:
            _consent(runs)
    except OSError as error:
        raise ConfigError(f"FOLDER: {folder} cannot be used ({error.strerror}); ask as the user who runs it") from error
    return Exit.DONE


def _leave_out(runs: Sequence[MaskedRun], words: Sequence[str]) -> None:
    # All words are checked first, since a consent cannot be taken back.
    chosen = [(run, run.site_called(word)) for run in runs for word in words]
    of_others = [(run, site) for run, site in chosen if site != run.consents().site]
    is_launched = len(runs) > 1  # then the folder of the missing site is among them
    require(is_launched or of_others == chosen, "SITE: that is this site; for its own consent, give no name")
    for run, site in dict.fromkeys(of_others):
        store_left_out(run.home, site)
        harm = " That exposes it: the sums with and without it show its data." if run.has_rule else ""
        _say(f"{run.home} leaves out {run.label(site)}.{harm}")
    _say("The run goes on without a restart, once each site that is left has done this.")


def _consent(runs: Sequence[MaskedRun]) -> None:
    require(all(run.has_rule for run in runs), "SITE: this run needs no consent; name the site that it waits for")
    for run in runs:
        store_left_out(run.home, OWN)
        _say(f"{run.home} consents to being left out. That exposes this site: sums with and without it show its data.")
    if not _comes_true(runs, lambda stored: stored.site in stored.signatures, _READ_SECONDS):
        _say("Its node is not running, so the others do not know yet. It passes the consent on at its next start.")
    elif _comes_true(runs, lambda stored: stored.is_passed_on, _PASS_SECONDS):
        _say("The linked sites have the consent, so this site can stop.")
    else:
        raise CourseError("the consent is stored, but has not reached the others; let this site run until it is linked")


def _comes_true(runs: Sequence[MaskedRun], holds: Callable[[StoredConsents], bool], seconds: float) -> bool:
    """Wait until something holds of all these runs, but at most so long."""
    deadline = time.monotonic() + seconds
    while not all(holds(run.consents()) for run in runs):
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_SECONDS)
    return True


def _say(line: str) -> None:
    sys.stdout.write(f"{one_line(line)}\n")
    sys.stdout.flush()
