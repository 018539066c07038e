"""The rules of KnownHosts and Pledges keep the promise in every case, and none of them is spare."""

import pytest

from p2pfl.sums.known_hosts import KnownHosts
from p2pfl.sums.masked.pledges import Pledges
from tests.cheating.exploration import breach
from tests.sweeps import full

pytestmark = pytest.mark.slow
STEPS = {"group": (0, 1), "course": (None,)}

WITHOUT = {
    "three known hosts": (KnownHosts, "accepts", lambda real, *_: True),
    "a higher threshold for unlisted members": (
        KnownHosts, "threshold", lambda real, hosts, members, usual: real(hosts, hosts.ids.intersection(members), usual)
    ),
    "a quorum of all hosts": (KnownHosts, "_quorum", lambda real, *_: 0),
    "no minority after a larger list": (Pledges, "enter_minority", lambda real, *_: None),
    "one step for a value": (Pledges, "is_spent", lambda real, pledges, basis, step: pledges.is_used(basis)),
    "one sum for a step": (Pledges, "reveal", lambda real, pledges, basis, nonce, step: real(pledges, basis, nonce)),
    "no value after its sum": (Pledges, "_add", lambda real, pledges, basis: pledges._masked.pop(basis, None)),
    "a sync before sending": (Pledges, "note_masked", lambda real, *all, **_: real(*all, outlives_process=False)),
    "the record after a restart": (Pledges, "_read", lambda real, *_: None),
}  # fmt: skip


@pytest.mark.parametrize("hosts", [*range(3, 9), *map(full, range(9, 13))])
@pytest.mark.parametrize("setting", STEPS)
async def test_no_sessions_and_restarts_break_the_promise(setting, hosts):
    assert breach(hosts, STEPS[setting]) is None


@pytest.mark.smoke
@pytest.mark.parametrize("guard", WITHOUT)
async def test_the_promise_breaks_without_any_one_guard(guard, monkeypatch):
    owner, name, weakened = WITHOUT[guard]
    real = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments, **keywords: weakened(real, *arguments, **keywords))
    assert breach(6, STEPS["group"])
