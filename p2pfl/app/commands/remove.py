"""The command `p2pfl remove`: puts a site out of the course, at all nodes."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from p2pfl.app.commands.invite import IDENTITY_HELP, LIST_HELP, list_sites
from p2pfl.app.host.service.signatory import Signatory, choose_card
from p2pfl.errors import require
from p2pfl.node.access.statements import Removal

__all__ = ["remove_command"]


def remove_command(arguments: list[str]) -> int:
    """Remove a site: no node sends it anything any more. Run this in the folder of the hub, or of another manager.

    The removal is signed, reaches nodes that are away when they return, and also holds in later runs.
    """
    parser = argparse.ArgumentParser("p2pfl remove", description=remove_command.__doc__)
    words = "the name of the site or of its unused invitation, or at least six characters of its id"
    parser.add_argument("site", nargs="?", metavar="NAME|ID", help=words)
    words = "take back a removal by this node; the author also takes back those of former managers"
    parser.add_argument("--undo", action="store_true", help=words)
    parser.add_argument("--list", action="store_true", help=LIST_HELP)
    parser.add_argument("--identity", metavar="FILE", type=Path, help=IDENTITY_HELP)
    given = parser.parse_args(arguments)
    if given.list:
        return list_sites(given.identity)
    require(bool(given.site), "the site is missing; give its name or id, which `p2pfl remove --list` shows")
    manager = Signatory(choose_card(given.identity))
    before = set(manager.entries.barred)
    signed = manager.undo(given.site) if given.undo else manager.remove(given.site)
    if not signed:
        sys.stdout.write(f"this node has removed {given.site} already\n")
        return 0
    lines = _effects(manager, signed[0], before)
    links = manager.links_told()
    if links is None:
        lines.append("this folder's node is not running; the other nodes learn of it once you start it")
    elif not links:
        lines.append("the running node has no link now; it tells the other nodes as soon as it has one")
    else:
        lines.append(f"the running node tells its peers ({links} linked now), and they tell all others")
    sys.stdout.write("".join(f"{line}\n" for line in lines))
    return 0


def _effects(manager: Signatory, removal: Removal, before: set[str]) -> list[str]:
    """Lines that say what a statement changes. `before`: the ids that were barred without it."""
    barred, peer = manager.entries.barred, removal.peer
    site = f"{removal.name} ({peer[:10] or 'an unused invitation'})" if removal.name else peer[:10]
    if removal.undone:
        return [f"took back the removal of {site}", *([f"it is still out: {barred[peer]}"] if peer in barred else [])]
    lines = [f"removed {site}"]
    if others := sorted(each[:10] for each in barred.keys() - before - {peer}):
        lines.append(f"the sites that it has invited are out too, until they get new invitations: {', '.join(others)}")
    if not removal.key:
        mend = "a new network key with personal invitations, or an allow list, prevents that"
        lines.append(f"WARNING: it had no personal invitation, so it may return under a new identity; {mend}")
    return lines
