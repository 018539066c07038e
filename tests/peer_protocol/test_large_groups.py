"""The work of all members together grows with the square of their number, and not with the cube."""

from collections import Counter

import pytest

from p2pfl.consensus.host_list import HostList
from p2pfl.node.dialing import Dialler
from p2pfl.node.membership_gossip import Gossip
from p2pfl.node.node import Node
from p2pfl.script.course_backend.run.contributors import ContributorLog
from p2pfl.script.simulation.process_state import ProcessSwitch
from p2pfl.sums.sliced import slicing
from tests.benchmarks.large_groups import script_phases
from tests.benchmarks.large_steps import joining_and_step

pytestmark = pytest.mark.slow


def test_twice_the_members_need_four_times_the_signature_checks_and_bytes(monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1000)
    monkeypatch.setattr("p2pfl.node.informants.INFORMANTS", 2)
    (joining, step), (larger_joining, larger_step) = joining_and_step(10, 2048), joining_and_step(20, 2048)
    assert step.signature_checks <= 3.5 * 10**2 and larger_step.signature_checks <= 3.5 * 20**2
    assert joining.signature_checks <= 4.5 * 10**2 and larger_joining.signature_checks <= 4.5 * 20**2
    assert larger_joining.messages <= 5 * joining.messages
    assert larger_joining.bytes <= 5 * joining.bytes


def calls_in_a_run(members: int, topology: str, *methods: tuple[type, str]) -> Counter[str]:
    """The calls of these methods at all members of a simulated script, from its start to its end."""
    calls: Counter[str] = Counter()

    def counting(method):
        def counted(*arguments):
            calls[method.__name__] += 1
            return method(*arguments)

        return counted

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in methods:
            patch.setattr(owner, name, counting(getattr(owner, name)))
        script_phases(members, topology)
    return calls


def test_the_start_and_the_end_of_peers_grow_no_faster_than_their_links(monkeypatch):
    monkeypatch.setattr("p2pfl.consensus.host_list._FEW_HOSTS", 2)
    monkeypatch.setattr("p2pfl.node.informants.INFORMANTS", 2)
    methods = (HostList, "id_at"), (Dialler, "want_peer"), (Node, "peer"), (Gossip, "heard"), (ProcessSwitch, "_park")
    small, large = (calls_in_a_run(members, "peers", *methods) for members in (6, 12))
    assert 0 < large["id_at"] <= 5 * small["id_at"], "a look at all hosts after each change makes eight times as many"
    most_for_each_pair = {"want_peer": 10, "peer": 40, "heard": 5, "_park": 3}
    for name, most in most_for_each_pair.items():
        assert 0 < large[name] <= most * 12**2, name


def test_the_sites_of_a_star_do_not_count_all_seats_after_each_change():
    small, large = (calls_in_a_run(sites, "star", (ContributorLog, "server_of")) for sites in (4, 8))
    assert 0 < large["server_of"] <= 2.5 * small["server_of"]
