"""Plays the operators of a history in which a script hangs: each types `p2pfl leave-out` once its site names that."""

import asyncio
from contextlib import contextmanager
from unittest.mock import patch

from p2pfl.sums.absences import late_sites
from p2pfl.sums.absences.exchange import ConsentExchange
from p2pfl.sums.absences.late_sites import LateSites
from p2pfl.sums.absences.left_out import store_left_out

_TYPING_SECONDS = 15


@contextmanager
def with_operators(record, ids):
    """`ids`: those of the nodes, by index. A simulation has no operators, so its nodes would not look for any."""
    real_show = LateSites._show

    def type_command(role, fault):
        [site] = fault.nodes
        loop = asyncio.get_running_loop()
        if ids[site] not in role.names or loop.time() >= fault.end:
            return
        if record.of("hangs", site=site):
            store_left_out(role._place.folder, ids[site])
            role._node.notify_change()
        else:  # it is late for another reason so far
            loop.call_later(_TYPING_SECONDS, type_command, role, fault)

    def show(role, names):
        fault = record.plan.hang
        is_news = ids[fault.nodes[0]] in names.keys() - role.names.keys()
        real_show(role, names)
        if is_news and role._place.folder is not None:
            asyncio.get_running_loop().call_later(_TYPING_SECONDS, type_command, role, fault)

    with (
        patch.object(late_sites, "_is_watched", lambda node: True),
        patch.object(ConsentExchange, "_has_operator", property(lambda each: each._place.folder is not None)),
        patch.object(LateSites, "_show", show),
    ):
        yield
