"""Makes a starting host reachable for the members that have missed the end of one of its elected runs."""

import asyncio
from contextlib import suppress

from p2pfl.course.hosting.joining.resume import StoredRun
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.hosting.voters.stored_runs import elected_runs, stored_absent
from p2pfl.errors import LinkClosed
from p2pfl.node.node import Node

__all__ = ["add_archive", "offer_results"]


async def offer_results(node: Node, options: ProcessOptions) -> None:
    """Answer for the stored runs from now on, and dial the members that lack the result of the last one."""
    runs = await asyncio.to_thread(elected_runs, options, node.id)
    if runs and add_archive(node, options) and runs[0].mark.ended and runs[0].mark.may_be_at(options.peers):
        node.spawn(_dial_absent(node, runs[0]))


def add_archive(node: Node, options: ProcessOptions) -> bool:
    """Add the role that answers for the stored runs. False: the node has it already."""
    from p2pfl.course.hosting.voters.archive import RunArchive  # noqa: PLC0415 - loads the consensus

    if any(isinstance(role, RunArchive) for role in node.roles):
        return False
    node.add(RunArchive(node, options))
    return True


async def _dial_absent(node: Node, run: StoredRun) -> None:
    """Dial them until this node has company in a new run. They know no port of it but one that its user has fixed."""
    absent = stored_absent(run.journal)
    stored = zip(run.mark.addresses, run.mark.owners, strict=False)
    owners = {address: owner for address, owner in stored if owner in absent and not node.dialler.wants(address)}
    for address, owner in owners.items():
        node.dialler.want_address(address, heard=True, owner=owner)
    with suppress(LinkClosed):
        while owners and not (node.members.own.run and any(peer.seat is not None for peer in node.peers)):
            await node.change()
    for address in owners:
        node.dialler.drop(address)
