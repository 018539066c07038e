"""Finds the records that the rule on absences keeps in a folder: of peers, of a star, of a course or of a job."""

from dataclasses import dataclass
from pathlib import Path

from p2pfl.course.runs.script_folders import course_home
from p2pfl.errors import ConfigError, require
from p2pfl.journal.disk import Folder
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.peer_protocol.member.runs import home_in
from p2pfl.sums.absence_rule import StoredConsents, stored_consents, stored_stance
from p2pfl.sums.absences.left_out import LATE_FILE, read_late
from p2pfl.text import joined

__all__ = ["MaskedRun", "masked_runs"]

_RECORD = f"kept-{JournalEntry.CONSENTS}.safetensors"  # a node writes it whenever it enters a masked run
_LAUNCHED = "site-[0-9]*/*"  # the folders of the sites within that of `p2pfl launch`
_JOB = "child"  # the folder of a script within that of its job
_SHORTEST_ID = 4  # characters; a shorter word is more likely a mistyped name
_SHOWN_ID = 10


@dataclass(frozen=True, slots=True)
class MaskedRun:
    """One node's folder of one run. The node may be running."""

    home: Path

    @property
    def has_rule(self) -> bool:
        """Whether its sums need consent to lack a site. Any other run has a record only once a site has been late."""
        return (self.home / _RECORD).is_file()

    def consents(self) -> StoredConsents:
        """As they are stored now."""
        return stored_consents(self._journal())

    def sites(self) -> dict[str, str]:
        """The names of the sites that the run can wait for, by id. Raises JournalError."""
        founders = stored_stance(self._journal()).founders
        return {site: site[:_SHOWN_ID] for site in founders} | read_late(self.home) | self.consents().names

    def site_called(self, word: str) -> str:
        """The id of the site with this name, address or start of an id. Raises ConfigError and JournalError."""
        sites = self.sites()
        addresses = self.consents().addresses

        def is_called(site: str) -> bool:
            has_id = len(word) >= _SHORTEST_ID and site.startswith(word)
            address = addresses.get(site, sites[site])
            return has_id or word in (sites[site], address, address.rpartition(":")[0] or address)

        # Names are the word of other nodes, so none takes precedence over another site's id or address.
        found = [site for site in sites if is_called(site)]
        if len(found) == 1:
            return found[0]
        require(bool(sites), f"the run in {self.home} has had no sum yet, and waits for no site; see p2pfl status")
        known = ", ".join(sorted(map(self.label, found or sites)))
        if found:
            raise ConfigError(f"SITE: {word!r} fits several sites; give the start of an id: {known}")
        raise ConfigError(f"SITE: the run in {self.home} has no site {word!r}; name one of {known}")

    def label(self, site: str) -> str:
        """A site's name with the start of its id, which no other node can claim."""
        return f"{self.sites()[site]} ({site[:_SHOWN_ID]})"

    def _journal(self) -> Journal:
        return Journal(Folder(self.home), run="")


def masked_runs(folder: Path, run: str | None) -> list[MaskedRun]:
    """The run with this name, or else the one that was started last; after `p2pfl launch`, that of each site.

    Raises ConfigError and OSError.
    """
    require(folder.is_dir(), f"FOLDER: {folder} does not exist; give the folder that the waiting site names")
    nodes = (folder, folder / _JOB, *sorted(folder.glob(_LAUNCHED)))
    homes = [home for node in nodes for home in _homes_in(node, run)[:1]]
    if not homes and (others := [home.name for node in nodes for home in _homes_in(node, None)]):
        raise ConfigError(f"--run: {folder} has no masked run {run!r}; leave it out, or name one of {joined(others)}")
    require(
        bool(homes),
        f"FOLDER: {folder} has no masked run, and no run that waits for sites; give the folder that the waiting site "
        "names, such as state or runs/NAME, once that site has joined its run",
    )
    return [MaskedRun(home) for home in homes]


def _homes_in(node: Path, run: str | None) -> list[Path]:
    """The folders of a node's masked runs, the latest first."""
    homes = [node, *node.glob("runs/*"), *course_home(node, "").parent.glob("*")]
    if run is not None:
        named = (home_in(node, run), course_home(node, run))
        homes = [home for home in homes if home in named or home.name == run]
    records = [home / name for home in homes for name in (LATE_FILE, _RECORD)]  # the second, if any, tells the start
    written = {record.parent: record.stat().st_mtime for record in records if record.is_file()}
    return sorted(written, key=written.__getitem__, reverse=True)
