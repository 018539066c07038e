import errno
import fcntl
import os
from pathlib import Path

import orjson
import pytest

from p2pfl.crypto.identity import Identity, Succession
from p2pfl.errors import ConfigError, UntrustedPeer
from p2pfl.link.trust import AllOf, AllowList, HubTrust, NetworkKeyTrust, Open, Tofu, TrustPolicy, parse_trust
from p2pfl.script.places.variables import HostSettings
from p2pfl.studies.sites.site_file import read_site_file

ALICE, BOB, CAROL = (Identity.from_seed(letter * 32) for letter in (b"a", b"b", b"c"))


def refuses(policy: TrustPolicy, peer: Identity, label: str | None = None) -> str:
    with pytest.raises(UntrustedPeer) as caught:
        policy.admit(peer.peer_id, label)
    return str(caught.value)


def test_ids_may_have_names_and_invisible_characters(tmp_path: Path) -> None:
    entries = [f"north: {ALICE.peer_id}", f"\u200e{BOB.peer_id[:30]}\u00ad{BOB.peer_id[30:]}\u00a0"]
    (tmp_path / "ids.txt").write_text("\n\u200b\n".join(entries), "utf-8")
    assert AllowList(entries).ids == AllowList(file=tmp_path / "ids.txt").ids == {ALICE.peer_id, BOB.peer_id}
    for wrong in ("north:", f"north: {ALICE.peer_id} south: {BOB.peer_id}"):
        with pytest.raises(ConfigError, match="is not a peer id"):
            AllowList([wrong])


def test_named_ids_pass_through_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    launched = HostSettings(allow=(f"St Mary: {ALICE.peer_id}",)).environment["P2PFL_ALLOW"]
    monkeypatch.setenv("P2PFL_ALLOW", f"{launched}, south: {BOB.peer_id}")
    assert AllowList(HostSettings.here().allow).ids == {ALICE.peer_id, BOB.peer_id}


def test_allow_list_of_ids() -> None:
    policy = AllowList([ALICE.peer_id, BOB.peer_id])
    policy.admit(ALICE.peer_id, None)
    policy.admit(BOB.peer_id, "anywhere")
    message = refuses(policy, CAROL)
    assert message.startswith(CAROL.peer_id[:10])
    assert f"add {CAROL.peer_id}" in message
    assert repr(policy) == "<AllowList of 2 peers>"


def test_allow_list_refuses_what_is_no_id() -> None:
    with pytest.raises(ConfigError, match=r"^trust.allow: 'alice' is not a peer id"):
        AllowList(["alice"])
    with pytest.raises(ConfigError, match="has no peers"):
        AllowList([])


def change(path: Path, text: str) -> None:
    """Write, and make sure that the change shows whatever the file system's clock ticks in."""
    before = path.stat().st_mtime_ns if path.exists() else 0
    path.write_text(text)
    os.utime(path, ns=(before + 1_000_000_000, before + 1_000_000_000))


def test_allow_list_follows_its_file(tmp_path: Path) -> None:
    path = tmp_path / "peers"
    change(path, f"# the consortium\n{ALICE.peer_id}  # Alice's ward\n\n")
    policy = AllowList(file=path)
    policy.admit(ALICE.peer_id, None)
    refuses(policy, BOB)
    change(path, f"{BOB.peer_id}\n")
    policy.admit(BOB.peer_id, None)
    refuses(policy, ALICE)


@pytest.mark.parametrize("damage", ["not an id", None])
def test_a_file_gone_bad_admits_nobody_of_it_until_mended(
    tmp_path: Path, damage: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "peers"
    change(path, BOB.peer_id)
    policy = AllowList([ALICE.peer_id], file=path)
    if damage is None:
        path.unlink()
    else:
        change(path, f"{BOB.peer_id}\n{damage}")
    refuses(policy, BOB)
    refuses(policy, BOB)
    policy.admit(ALICE.peer_id, None)
    assert "trust.allow_file" in caplog.text
    with pytest.raises(ConfigError):
        policy.reload()
    change(path, BOB.peer_id)
    policy.admit(BOB.peer_id, None)


def test_an_allow_file_must_be_good_at_the_start(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read"):
        AllowList(file=tmp_path / "absent")
    (tmp_path / "peers").write_bytes(b"\xff\xfa")
    with pytest.raises(ConfigError, match="cannot be read"):
        AllowList(file=tmp_path / "peers")


def test_tofu_pins_what_it_dialled(tmp_path: Path) -> None:
    path = tmp_path / "state" / "known_peers.json"
    policy = Tofu(path)
    policy.admit(ALICE.peer_id, "ward:9000")
    policy.admit(ALICE.peer_id, "ward:9000")
    policy.admit(ALICE.peer_id, "ward.example:9000")  # one peer, two addresses
    policy.admit(CAROL.peer_id, None)  # whoever dials in has no address to pin
    message = refuses(policy, BOB, "ward:9000")
    assert ALICE.peer_id in message
    assert BOB.peer_id in message
    assert str(path) in message
    again = Tofu(path)  # a restart forgets nothing
    refuses(again, BOB, "ward:9000")
    assert again.pins == {"ward:9000": ALICE.peer_id, "ward.example:9000": ALICE.peer_id}
    assert [file.name for file in path.parent.iterdir()] == ["known_peers.json"]


def test_tofu_tells_nodes_that_share_a_port_apart(tmp_path: Path) -> None:
    path = tmp_path / "known_peers.json"
    policy = Tofu(path)
    policy.admit(ALICE.peer_id, "ward:9000/a/p2pfl/v1")
    policy.admit(BOB.peer_id, "ward:9000/b/p2pfl/v1")
    refuses(policy, BOB, "ward:9000/a/p2pfl/v1")


def test_the_pin_of_a_port_holds_for_its_other_paths(tmp_path: Path) -> None:
    path = tmp_path / "known_peers.json"
    path.write_bytes(orjson.dumps({"ward:9000": ALICE.peer_id}))
    message = refuses(Tofu(path), BOB, "ward:9000/b/p2pfl/v1")
    assert f'add the line "ward:9000/b/p2pfl/v1": "{BOB.peer_id}" to {path}' in message
    Tofu(path).admit(ALICE.peer_id, "ward:9000/a/p2pfl/v1")
    assert Tofu(path).pins == {"ward:9000": ALICE.peer_id, "ward:9000/a/p2pfl/v1": ALICE.peer_id}


def test_pins_are_kept_where_folders_cannot_be_locked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lock = fcntl.flock

    def as_on_nfs(descriptor: int, operation: int) -> None:
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            raise OSError(errno.EBADF, "Bad file descriptor")
        lock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", as_on_nfs)
    Tofu(tmp_path / "known_peers.json").admit(ALICE.peer_id, "ward:9000")
    refuses(Tofu(tmp_path / "known_peers.json"), BOB, "ward:9000")


def test_tofu_admits_nobody_whom_it_cannot_pin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    policy = Tofu(tmp_path / "known_peers.json")

    def full(_: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("os.fsync", full)
    assert "No space left on device" in refuses(policy, ALICE, "ward:9000")
    assert policy.pins == {}
    assert not any(tmp_path.iterdir())


def test_nodes_that_share_a_file_keep_each_others_pins(tmp_path: Path) -> None:
    first, second = (Tofu(tmp_path / "known_peers.json") for _ in range(2))
    first.admit(ALICE.peer_id, "ward:9000")
    second.admit(BOB.peer_id, "clinic:9000")
    assert Tofu(tmp_path / "known_peers.json").pins == {"ward:9000": ALICE.peer_id, "clinic:9000": BOB.peer_id}
    assert ALICE.peer_id in refuses(Tofu(tmp_path / "known_peers.json"), BOB, "ward:9000")
    third = Tofu(tmp_path / "known_peers.json")
    first.admit(CAROL.peer_id, "new:9000")
    assert "now answers as" in refuses(third, BOB, "new:9000")  # which the first has pinned meanwhile


@pytest.mark.parametrize("damage", [b"", b"[]", b'{"ward": 5}', b'{"ward": "alice"}', b"\xff"])
def test_tofu_refuses_a_damaged_file(tmp_path: Path, damage: bytes) -> None:
    (tmp_path / "known_peers.json").write_bytes(damage)
    with pytest.raises(ConfigError, match=r"^trust\.known_peers "):
        Tofu(tmp_path / "known_peers.json")


def test_tofu_follows_a_signed_succession(tmp_path: Path) -> None:
    policy = Tofu(tmp_path / "known_peers.json")
    policy.admit(ALICE.peer_id, "ward:9000")
    policy.admit(CAROL.peer_id, "clinic:9000")
    forged = Succession(ALICE.public_key, BOB.public_key, BOB.sign(b"p2pfl successor v1" + BOB.public_key))
    with pytest.raises(UntrustedPeer, match="did not sign"):
        policy.succeed(forged)
    policy.admit(ALICE.peer_id, "ward:9000")
    policy.succeed(ALICE.succeeded_by(BOB))
    policy.admit(BOB.peer_id, "ward:9000")
    refuses(policy, ALICE, "ward:9000")
    assert orjson.loads((tmp_path / "known_peers.json").read_bytes()) == policy.pins
    assert policy.pins["clinic:9000"] == CAROL.peer_id
    assert repr(policy) == f"<Tofu {tmp_path / 'known_peers.json'}, 2 pins>"


def test_an_allow_list_follows_one_signed_succession(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "allowed"
    path.write_text(ALICE.peer_id)
    policy = AllowList(file=path)
    with pytest.raises(UntrustedPeer, match="did not sign"):
        policy.succeed(Succession(ALICE.public_key, BOB.public_key, bytes(64)))
    refuses(policy, BOB)
    (policy & Open()).succeed(ALICE.succeeded_by(BOB))
    policy.admit(BOB.peer_id, None)
    assert f"put {BOB.peer_id} on the allow list in place of {ALICE.peer_id}" in caplog.text
    policy.succeed(BOB.succeeded_by(CAROL))
    refuses(policy, CAROL)
    change(path, CAROL.peer_id)
    refuses(policy, BOB)


@pytest.mark.parametrize(
    "label",
    [None, "localhost", "localhost:9000", "127.0.0.1:9000", "127.9.9.9", "[::1]:9000", "::1", "ws://127.0.0.1:1/x"],
)
def test_open_admits_this_host(label: str | None) -> None:
    Open().admit(ALICE.peer_id, label)


@pytest.mark.parametrize(
    "label", ["10.0.0.1:9000", "[2001:db8::1]:9000", "example.org:80", "ws://127.0.0.1@example.org/"]
)
def test_open_refuses_other_hosts_unless_told(label: str) -> None:
    assert "insecure_open" in refuses(Open(), ALICE, label)
    Open(insecure_open=True).admit(ALICE.peer_id, label)


def test_open_listens_on_loopback_only() -> None:
    Open().check_listen("127.0.0.1")
    Open().check_listen("::1")
    for host in ("0.0.0.0", "::", "", "10.0.0.1"):
        with pytest.raises(ConfigError, match="loopback only"):
            Open().check_listen(host)
        Open(insecure_open=True).check_listen(host)
        AllowList([ALICE.peer_id]).check_listen(host)


def test_tofu_listens_beyond_this_machine_only_with_another_policy(tmp_path: Path) -> None:
    tofu = Tofu(tmp_path / "known_peers.json")
    tofu.check_listen("127.0.0.1")
    with pytest.raises(ConfigError, match=r"not on 0\.0\.0\.0: .*add a network key .* or an allow list"):
        tofu.check_listen("0.0.0.0")
    with pytest.raises(ConfigError, match="add a network key"):
        (tofu & tofu).check_listen("0.0.0.0")
    with pytest.raises(ConfigError, match="insecure_open"):
        (tofu & Open()).check_listen("0.0.0.0")
    for other in (NetworkKeyTrust(), AllowList([ALICE.peer_id]), Open(insecure_open=True)):
        (tofu & other).check_listen("0.0.0.0")
        (other & tofu & tofu).check_listen("0.0.0.0")


def test_an_old_key_has_one_successor_even_after_a_restart(tmp_path: Path) -> None:
    def policy() -> TrustPolicy:
        return parse_trust(["allow_list"], allow=[ALICE.peer_id], known_peers=tmp_path / "known_peers.json")

    first = policy()
    first.succeed(ALICE.succeeded_by(BOB))
    for each in (first, policy()):
        each.admit(BOB.peer_id, None)
        each.recheck(BOB.peer_id)
        assert "has renewed its key" in refuses(each, ALICE)
        with pytest.raises(UntrustedPeer, match="has renewed its key"):
            each.recheck(ALICE.peer_id)
        with pytest.raises(UntrustedPeer, match="did so before"):
            each.succeed(ALICE.succeeded_by(CAROL))
        assert "not on the allow list" in refuses(each, CAROL)


def test_tofu_rejects_the_old_key_everywhere(tmp_path: Path) -> None:
    policy = Tofu(tmp_path / "known_peers.json")
    policy.succeed(ALICE.succeeded_by(BOB))  # of nobody that it knows
    assert not (tmp_path / "successors").exists()
    policy.admit(ALICE.peer_id, "ward:9000")
    policy.succeed(ALICE.succeeded_by(BOB))
    for each in (policy, Tofu(tmp_path / "known_peers.json")):
        refuses(each, ALICE)
        with pytest.raises(UntrustedPeer, match="did so before"):
            each.succeed(ALICE.succeeded_by(CAROL))


def test_a_peer_that_is_pinned_under_its_new_key_revokes_its_old_one(tmp_path: Path) -> None:
    (tmp_path / "known_peers.json").write_bytes(orjson.dumps({"ward:9000": BOB.peer_id}))
    policy = Tofu(tmp_path / "known_peers.json")
    policy.succeed(ALICE.succeeded_by(BOB))
    refuses(policy, ALICE)
    policy.admit(BOB.peer_id, "ward:9000")
    policy.succeed(CAROL.succeeded_by(BOB))  # one key takes the place of one other: nobody can fill the folder
    policy.admit(CAROL.peer_id, None)


def test_a_damaged_file_ends_no_links(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "peers"
    change(path, BOB.peer_id)
    policy = AllowList(file=path)
    change(path, "not an id")
    for _ in range(3):
        policy.recheck(BOB.peer_id)
    assert len(caplog.records) == 1
    change(path, ALICE.peer_id)
    with pytest.raises(UntrustedPeer):
        policy.recheck(BOB.peer_id)


def test_policies_combine_by_and(tmp_path: Path) -> None:
    policy = AllowList([ALICE.peer_id, BOB.peer_id]) & Tofu(tmp_path / "known_peers.json") & NetworkKeyTrust()
    policy.admit(ALICE.peer_id, "ward:9000")
    assert "allow list" in refuses(policy, CAROL, "ward:9000")
    assert "now answers as" in refuses(policy, BOB, "ward:9000")
    assert policy.needs_network_key
    with pytest.raises(ConfigError, match="loopback only"):
        (NetworkKeyTrust() & Open()).check_listen("0.0.0.0")


def test_only_the_network_key_policy_needs_the_key(tmp_path: Path) -> None:
    policies = (AllowList([ALICE.peer_id]), Tofu(tmp_path / "pins"), Open(), AllOf((Open(), Open())))
    assert not any(policy.needs_network_key for policy in policies)
    assert AllOf((Open(), NetworkKeyTrust())).needs_network_key


def test_a_policy_of_ones_own() -> None:
    class OnlyCarol(TrustPolicy):
        def admit(self, peer_id: str, label: str | None) -> None:
            if peer_id != CAROL.peer_id:
                raise UntrustedPeer("not Carol")

    (OnlyCarol() & Open()).admit(CAROL.peer_id, None)
    assert refuses(OnlyCarol() & Open(), ALICE) == "not Carol"
    with pytest.raises(TypeError, match="abstract"):
        type("Forgetful", (TrustPolicy,), {})()


def test_parse_trust(tmp_path: Path) -> None:
    policy = parse_trust(["allow_list", "tofu"], allow=[ALICE.peer_id], known_peers=tmp_path / "pins")
    policy.admit(ALICE.peer_id, "ward:9000")
    assert (tmp_path / "pins").exists()
    assert isinstance(parse_trust(["network_key"]), NetworkKeyTrust)
    assert parse_trust(["open"], insecure_open=True) == Open(insecure_open=True)
    with pytest.raises(ConfigError, match=r"^trust is 'tofy'; it must be one of allow_list, tofu, network_key, open"):
        parse_trust(["tofy"])
    with pytest.raises(ConfigError, match="trust is empty"):
        parse_trust([])
    with pytest.raises(ConfigError, match="has no peers"):
        parse_trust(["allow_list"])


PLACE = "10.0.0.1:7700"


def test_only_the_hub_may_answer_at_its_address() -> None:
    policy = HubTrust(PLACE, ALICE.peer_id) & NetworkKeyTrust()
    policy.admit(ALICE.peer_id, PLACE)
    assert "the invitation is from" in refuses(policy, BOB, PLACE)
    policy.admit(BOB.peer_id, "10.0.0.2:7700")
    policy.admit(BOB.peer_id, None)
    policy.check_listen("0.0.0.0")  # the network key decides about those who dial


def test_an_old_invitation_admits_a_hub_that_has_renewed_its_key_twice(tmp_path: Path) -> None:
    first, second = ALICE.succeeded_by(BOB), BOB.succeeded_by(CAROL)
    for succession, new in ((first, BOB), (second, CAROL)):
        policy = HubTrust(PLACE, ALICE.peer_id, successors=tmp_path)
        policy.succeed(succession)
        policy.admit(new.peer_id, PLACE)
    assert "has renewed its key" in refuses(policy, ALICE, PLACE)
    assert "has renewed its key" in refuses(policy, BOB)
    with pytest.raises(UntrustedPeer):
        policy.succeed(Succession(ALICE.public_key, CAROL.public_key, bytes(64)))


def test_the_hub_is_not_replaced_by_the_successor_of_another() -> None:
    policy = HubTrust(PLACE, ALICE.peer_id)
    policy.succeed(BOB.succeeded_by(CAROL))
    refuses(policy, CAROL, PLACE)
    policy.admit(ALICE.peer_id, PLACE)


COMMENTS = [
    *(f"{sign}{gap}{{}}" for sign in ("#", "//", ";", "--", "%", "::", "\u200b//") for gap in ("", " ")),
    *("REM {}", "@rem {}", "/* {} */", "<!-- {} -->"),
]
BLOCKS = ["/*\n{}\n*/", "<!--\n{}\n-->", "%{{\n{}\n%}}", "--[[\n{}\n--]]", '"""\n{}\n"""', "/* never closed\n{}"]
OTHER_SIGNS = ["! {}", "' {}", "* {}", "(* {} *)", "dnl {}", '"// {}"', "old // {}"]


@pytest.mark.parametrize("name", ["", "south: "])
@pytest.mark.parametrize("comment", COMMENTS + BLOCKS + OTHER_SIGNS)
def test_a_peer_that_is_commented_out_loses_its_link(comment: str, name: str, tmp_path: Path) -> None:
    path = tmp_path / "peers"
    change(path, f"{ALICE.peer_id}\n{BOB.peer_id}\n")
    policy = AllowList(file=path)
    change(path, f"{ALICE.peer_id}\n{comment.format(name + BOB.peer_id)}\n")
    refuses(policy, BOB)
    with pytest.raises(UntrustedPeer):
        policy.recheck(BOB.peer_id)
    policy.recheck(ALICE.peer_id)
    assert policy.ids == (set() if comment in OTHER_SIGNS else {ALICE.peer_id})


@pytest.mark.parametrize("name", ["", "south: "])
@pytest.mark.parametrize("comment", COMMENTS + OTHER_SIGNS)
def test_an_entry_that_is_commented_out_is_refused(comment: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    entry = comment.format(name + BOB.peer_id)
    with pytest.raises(ConfigError, match="commented out"):
        AllowList([entry])
    for text in (entry, HostSettings(allow=(entry,)).environment["P2PFL_ALLOW"]):
        monkeypatch.setenv("P2PFL_ALLOW", f"{ALICE.peer_id} {text}")
        with pytest.raises(ConfigError, match="is not a peer id"):
            AllowList(HostSettings.here().allow)


@pytest.mark.parametrize("entry", ["St. Mary's (Bern): {}", "Remscheid: {}", '"Zürich: {}",', "'{}'", ",{};;"])
def test_names_and_quotes_are_no_comments(entry: str, tmp_path: Path) -> None:
    (tmp_path / "peers").write_text(f"# not a /* block\n{entry.format(BOB.peer_id)}\n", "utf-8")
    assert AllowList(file=tmp_path / "peers").ids == {BOB.peer_id}


def test_an_entry_is_refused_with_its_cause(tmp_path: Path) -> None:
    for entry, cause in {f"{BOB.peer_id} north": "as ID or NAME: ID", BOB.peer_id[:40]: "52 characters"}.items():
        with pytest.raises(ConfigError, match=cause):
            AllowList([entry])
    for entry, cause in {f"{BOB.peer_id} north": "as ID or NAME: ID", f"// a: {BOB.peer_id}": "commented out"}.items():
        (tmp_path / "site.toml").write_text(f'managers = ["{entry}"]\n')
        with pytest.raises(ConfigError, match=cause):
            read_site_file(tmp_path)
