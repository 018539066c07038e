"""Gives a host the rule of sums/absences for a masked course, with its record in the folder of the run."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from p2pfl.course.hosting.joining.resume import OpenRun
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.policy.rules import SiteFacts, consents
from p2pfl.course.policy.terms import Terms
from p2pfl.course.runs.run_folder import RunMark
from p2pfl.node.naming import short_address
from p2pfl.node.node import Node
from p2pfl.rounds.script_hooks import script_of
from p2pfl.sums.absence_rule import AbsenceRule
from p2pfl.sums.absences.exchange import ConsentExchange, RunPlace
from p2pfl.sums.masked.member import signer_of

__all__ = ["exchanging_consents"]


@contextmanager
def exchanging_consents(
    node: Node,
    options: NodeOptions,
    kept: OpenRun,
    terms: Terms,
    site: SiteFacts,
    leader_seat: Callable[[], int | None],
) -> Iterator[None]:
    """Let the node keep the rule during the block, if its course has it. Raises JournalError.

    `leader_seat`: gives the seat that leads the sums, or None while there is none.
    """
    if not terms.waits_for_sites or script_of(node).traits.owns_run:  # a script's run has a rule for all its sums
        yield
        return

    def leader() -> str | None:
        seat = leader_seat()
        holder = None if seat is None else node.members.at(seat)
        return None if holder is None else holder.id

    mark, folder = kept.mark, kept.folder.path
    has_consented = consents(options, terms, site)
    is_strict = options.require == "all-sites"
    rule = AbsenceRule(signer_of(node), mark.run, mark.run, kept.journal, consents=has_consented, is_strict=is_strict)
    rule.leave_out(_named_by(options.gone, rule.stance.founders, mark))
    place = RunPlace(lambda: [peer for peer in node.peers if peer.seat is not None], leader, folder, str(folder))
    if not site.trains:  # nobody can consent here, so its operator passes the command on to the sites
        place = replace(place, folder=None, shown_folder="FOLDER", is_dialled=True)
    exchange = ConsentExchange(node, rule, place)
    exchange.open()
    try:
        yield
    finally:
        exchange.close()


def _named_by(gone: tuple[str, ...], founders: Iterable[str], mark: RunMark) -> list[str]:
    """The founders that `--gone` names, by the start of an id or by an address that the run has stored."""
    stored = zip(mark.addresses, mark.owners, strict=False)
    at_addresses = {owner for address, owner in stored if address in gone or short_address(address) in gone}
    return [founder for founder in founders if founder.startswith(gone) or founder in at_addresses]
