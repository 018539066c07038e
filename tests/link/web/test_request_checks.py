"""Who may knock, judged by the headers of a request, the address that it came from, and trust."""

from pathlib import Path

import pytest

from p2pfl.crypto.identity import Identity
from p2pfl.link.trust import AllowList, NetworkKeyTrust, Open, Tofu, TrustPolicy
from p2pfl.link.web.request_checks import Unwelcome, check_visitor, why_foreign

HERE = {"Host": "127.0.0.1:7700", "User-Agent": "a node"}
ALICE = Identity.from_seed(bytes(32))
ANYWHERE: list[TrustPolicy] = [Open(insecure_open=True), AllowList([ALICE.peer_id]), NetworkKeyTrust()]


@pytest.mark.parametrize("trust", [Open(), *ANYWHERE], ids=repr)
@pytest.mark.parametrize("origin", ["https://evil.example", "http://127.0.0.1:7700", "null", ""])
def test_web_pages_never_link(trust: TrustPolicy, origin: str) -> None:
    with pytest.raises(Unwelcome, match=r"^web pages may not link to this node: the request has an Origin header"):
        check_visitor({**HERE, "origin": origin}, "127.0.0.1", trust)


@pytest.mark.parametrize(
    "header",
    ["Forwarded", "X-Forwarded-For", "x-forwarded-host", "X-Real-IP", "Via", "CF-Connecting-IP", "True-Client-IP"],
)
def test_a_proxy_is_not_this_machine(header: str) -> None:
    headers = {**HERE, header: "127.0.0.1"}
    with pytest.raises(Unwelcome, match=f"came through a proxy .*{header.lower()}.*--insecure-open") as caught:
        check_visitor(headers, "127.0.0.1", Open())
    assert caught.value.reason == "this node accepts links from its own host only"
    for trust in ANYWHERE:
        check_visitor(headers, "127.0.0.1", trust)


@pytest.mark.parametrize(
    ("peer", "host", "why"),
    [
        ("127.0.0.1", "localhost:7700", ""),
        ("::1", "[::1]:7700", ""),
        ("::ffff:127.0.0.1", "127.0.0.1", ""),
        ("192.0.2.1", "127.0.0.1:7700", "the request came from 192.0.2.1"),
        ("::ffff:192.0.2.1", "127.0.0.1:7700", "the request came from ::ffff:192.0.2.1"),
        ("", "127.0.0.1:7700", "the request came from a Unix socket, which may belong to a proxy"),
        ("127.0.0.1", "rebound.example:7700", "the request names another host than localhost or 127.0.0.1"),
        ("127.0.0.1", "[", "the request names another host than localhost or 127.0.0.1"),
    ],
)
def test_this_machine(peer: str, host: str, why: str) -> None:
    assert why_foreign({"host": host}, peer) == why
    for trust in ANYWHERE:
        check_visitor({"host": host}, peer, trust)


def test_tofu_alone_takes_nobody_from_elsewhere(tmp_path: Path) -> None:
    tofu = Tofu(tmp_path / "known_peers.json")
    check_visitor(HERE, "127.0.0.1", tofu)
    with pytest.raises(Unwelcome, match="add a network key"):
        check_visitor(HERE, "192.0.2.1", tofu)
    check_visitor(HERE, "192.0.2.1", tofu & NetworkKeyTrust())
