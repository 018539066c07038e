"""Options of a node as keywords: each has the meaning of the same option of the command line."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pfl.app.client.keyword_options import as_keywords, process_options
from p2pfl.app.host.service.process_options import SiteOptions
from p2pfl.app.terminal.parser import parse
from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.errors import ConfigError, CourseError, IdentityError, PolicyError
from p2pfl.node.credentials.invitation import Invitation
from tests.reference.keywords import STUB, stub


def test_editors_know_every_keyword() -> None:
    assert STUB.read_text("utf-8") == stub(), "run python -m tests.reference"


def test_keywords_are_as_good_as_a_command_line() -> None:
    typed = "--peers hub:7700 --network-key my.key --allow abc --runs mine --seat 3 --log json --metrics-listen :9400"
    keywords = {
        "network_key": "my.key", "allow": "abc", "runs": Path("mine"), "seat": 3, "log": "json",
        "metrics_listen": ":9400",
    }  # fmt: skip
    assert process_options("hub:7700", keywords) == parse(SiteOptions, typed.split(), "p2pfl client")
    assert process_options(["a:1", "b:2"], {}).peers == ("a:1", "b:2")


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"netwrk": "x"}, "the keyword 'netwrk' is unknown; did you mean 'network'?"),
        ({"patience_seconds": -1}, "patience_seconds is -1.0; it must not be negative"),
        ({"seat": "first"}, "seat: expected `int | null`, got `str`"),
        ({"runs": 5}, "runs: 5 is not a path; give a string"),
        ({"metrics_open": True, "metrics_off": True}, "metrics_open and metrics_off exclude each other"),
    ],
    ids=lambda each: next(iter(each)) if isinstance(each, dict) else "",
)
def test_mistakes(given: dict[str, object], said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        process_options("hub:7700", given)
    assert str(caught.value).startswith(said)


def test_an_invitation_has_address_and_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    invitation = Invitation("hub:7700", Identity.generate().peer_id, NetworkKey.generate(), "clinics")
    Path("invitation.txt").write_text(invitation.text)
    for given in (invitation.text, "invitation.txt"):
        options = process_options(given, {"name": "north"})
        assert (options.peers, options.network, options.name) == (("hub:7700",), "clinics", "north")
        assert options.network_key is not None
        assert Invitation.parse(options.network_key.read_text()) == invitation


def test_a_refusal_keeps_its_rules() -> None:
    error = as_keywords(PolicyError("use --min-rows 4", ("min_rows",)))
    assert isinstance(error, PolicyError) and (error.rules, str(error)) == (("min_rows",), "use min_rows=4")


def test_errors_name_the_keywords() -> None:
    error = as_keywords(IdentityError("--network-key: net.key is missing; see --help"))
    assert isinstance(error, IdentityError)
    assert str(error) == "network_key: net.key is missing; see --help"
    error = as_keywords(CourseError("allow it with --min-rows 4, or use --fresh"))
    assert isinstance(error, CourseError) and str(error) == "allow it with min_rows=4, or use fresh=True"
