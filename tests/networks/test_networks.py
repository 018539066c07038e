"""Nodes behind routers, and with host names that nobody resolves."""

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.networks.internet import HERE, HUB, Internet, Remote
from tests.preloaded import NODE
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True), pytest.mark.preloaded(*NODE)]
BETWEEN = "iifname != site0 oifname != site0"


@pytest.fixture
def net() -> Iterator[Internet]:
    with ExitStack() as stack:
        yield Internet(stack)


def nothing_is_lost(a: Remote, b: Remote) -> None:
    """More messages flow, and each one since the start has arrived once and unchanged."""
    for source, sink in ((a, b), (b, a)):
        before = source.state().sent
        source.until(lambda state, before=before: state.sent > before + 20)
        sent = source.state("pause").sent
        state = sink.until(lambda state, sent=sent: len(state.got) >= sent)
        assert sorted(state.got) == list(range(sent))
        assert not state.violations


def packets_between(net: Internet) -> int:
    return int(re.findall(r"packets (\d+)", net.run("core", "nft list ruleset"))[0])


@pytest.mark.parametrize(
    "routers",
    [
        ("keeps ports", "changes ports"),
        ("keeps ports", "keeps ports"),
        ("keeps ports", ""),
        ("keeps ports", "refuses"),
        ("refuses", "refuses"),
    ],
    ids=str,
)
def test_a_direct_link_takes_over_and_outlives_the_relay(net: Internet, routers: tuple[str, str]) -> None:
    net.rule("core", "filter", "forward", f"{BETWEEN} drop")
    if routers == ("refuses", "refuses"):  # their packets must cross on the way
        net.delay()
    hub, a, b = net.node(0), net.node(1, routers[0]), net.node(2, routers[1])
    for end in (a, b):
        assert end.until(lambda state: len(state.got) > 20).routes == ["relayed"]
    net.run("core", "nft delete table ip t")
    for end in (a, b):
        events = "\n".join(end.until(lambda state: state.routes == ["direct"]).events)
        assert re.findall("relayed by|direct now|PeerLost", events) == ["relayed by", "direct now"]
    hub.process.kill()
    nothing_is_lost(a, b)


def test_a_symmetric_nat_stays_relayed(net: Internet) -> None:
    net.rule("core", "filter", "forward", f"{BETWEEN} counter")
    _, a, b = net.node(0), net.node(1, "keeps ports"), net.node(2, "symmetric")
    a.until(lambda _: packets_between(net) > 4)
    nothing_is_lost(a, b)
    assert a.state().routes == b.state().routes == ["relayed"]


def test_no_packet_goes_to_or_from_a_node_without_hole_punching(net: Internet) -> None:
    net.rule("core", "filter", "forward", f"{BETWEEN} counter")
    _, a, b = net.node(0), net.node(1, "keeps ports"), net.node(2, "keeps ports", settings={"hole_punching": False})
    nothing_is_lost(a, b)
    assert packets_between(net) == 0


def test_a_direct_link_is_renewed(net: Internet) -> None:
    net.node(0)
    a, b = (net.node(seat, "keeps ports", limits={"renew_seconds": 12}) for seat in (1, 2))
    a.until(lambda state: state.routes.count("direct") == 2)
    nothing_is_lost(a, b)


def test_hosts_with_unknown_names_need_no_relay(net: Internet) -> None:
    hub = net.node(0, settings={"relay": False})
    a, b = (net.node(seat, listen="0.0.0.0:7701") for seat in (1, 2))
    state = a.until(lambda state: state.got)
    assert state.addresses == ["ws://198.18.1.2:7701/p2pfl/v1"], "the hub has called back there"
    hub.process.kill()
    nothing_is_lost(a, b)


def test_a_forwarded_port_is_learned_and_an_advertised_address_stays(net: Internet) -> None:
    hub = net.node(0, "keeps ports")
    net.rule("site0", "nat", "prerouting", "iifname wan tcp dport 7700 dnat to 10.0.0.2")
    a = net.node(1, listen="0.0.0.0:7701", advertise="a.invalid:1")
    assert hub.until(lambda state: state.routes).addresses[0] == "ws://198.18.0.2:7700/p2pfl/v1"
    assert a.state().addresses == ["a.invalid:1"]


@pytest.mark.parametrize("router", [full(""), "keeps ports"])
def test_gossip_goes_on_when_the_first_host_leaves(
    net: Internet, router: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    course = f"--course={HERE.parents[1]}/examples/gossip.toml"
    settings = ["--topology.family=ring", "--topology.n=3", "--course.rounds=100000", "--course.rejoin_seconds=1"]
    hosts = []
    for n in range(3):
        (tmp_path / str(n)).mkdir()
        monkeypatch.chdir(tmp_path / str(n))
        options = [f"--peers={HUB}"] if n else [course, *settings]
        options += ["--listen=0.0.0.0:7700", "--trust=open", "--insecure-open", "--unmasked", "--json"]
        hosts.append(net.host(net.site(n, router if n else ""), *options))
    first, second, _ = hosts
    second.wait_for('"participants": ?3')
    if router:
        second.wait_for("direct now")
    first.process.kill()
    second.wait_for('PeerLost(?>.*?"participants": ?2){10}')


def test_an_address_behind_a_router_is_announced_once_a_peer_behind_it_has_reached_it(net: Internet) -> None:
    hub, a = net.node(0), net.node(1, "symmetric", listen="0.0.0.0:7701")
    hub.until(lambda state: state.addresses == ["ws://198.18.0.2:7700/p2pfl/v1"])
    assert a.state().addresses == ["ws://nobody-knows.invalid:7701/p2pfl/v1"]  # as long as its record has none
    b = Remote(net.python(net.behind(1, 2), str(HERE / "program.py"), json.dumps({"seat": 2, "peers": HUB})))
    a.until(lambda state: state.routes == ["direct"] and state.addresses == ["ws://10.0.1.2:7701/p2pfl/v1"])
    hub.process.kill()
    nothing_is_lost(a, b)


def test_a_node_on_all_interfaces_is_reached_over_ipv6() -> None:
    with ExitStack() as stack:
        net = Internet(stack, ipv6=True)
        net.node(0, settings={"relay": False})
        a, b = net.node(1, listen="0.0.0.0:7701"), net.node(2, "keeps ports")
        assert a.until(lambda state: state.got).addresses == ["ws://[2001:db8:1::2]:7701/p2pfl/v1"]
        nothing_is_lost(a, b)
