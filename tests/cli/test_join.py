"""The commands `p2pfl host`, `invite` and `join` need no file from another host."""

import io
import sys
from pathlib import Path

import pytest

from p2pfl.cli.host import hub_preset, join_preset
from p2pfl.cli.main import main
from p2pfl.course.hosting.options import host_command
from p2pfl.errors import ConfigError
from p2pfl.node.credentials.invitation import Invitation


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def invited(capsys: pytest.CaptureFixture[str], *options: str) -> Invitation:
    """The invitation that the command prints, which is all that it writes to stdout."""
    assert main(["invite", *options]) == 0
    said = capsys.readouterr()
    assert said.out.count("\n") == 1
    assert "whoever has this line can join the course at " in said.err
    return Invitation.parse(said.out)


def test_the_hub_has_the_identity_and_key_of_the_invitation(capsys: pytest.CaptureFixture[str]) -> None:
    invitation = invited(capsys, "--address", "hub.example")
    assert invitation.address == "hub.example:7700"
    Path("course.toml").write_text('[course]\nname = "fedavg"')
    assert host_command(*hub_preset(["--name", "north"])) == host_command(
        *hub_preset(["course.toml", "--name", "north"])
    )
    assert host_command(*hub_preset([]))[0].listen == ("0.0.0.0:7700",)
    assert not host_command(*hub_preset(["--dial-only", "--relay", "127.0.0.1:7701"]))[0].listen
    options, config, _ = host_command(*hub_preset(["--name", "north", "--listen", ":7701"]))
    assert config is not None
    assert (options.name, options.listen, options.invite) == ("north", (":7701",), True)
    assert invited(capsys, "--address", "[fe80::1]:1") == Invitation("[fe80::1]:1", invitation.hub, invitation.key)


def test_a_key_of_the_user_is_used_and_none_made() -> None:
    assert host_command(*hub_preset(["digits", "--network-key", "mine.key"]))[0].network_key == Path("mine.key")
    assert not Path(".p2pfl").exists()


def test_a_folder_without_a_course_is_told(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["host"]) == 2
    assert "there is no course.toml in this folder; write one with `p2pfl init`" in capsys.readouterr().err
    assert not Path(".p2pfl").exists()


@pytest.mark.parametrize("way", ["text", "two lines", "last", "file", "stdin", "none"])
def test_every_way_to_give_an_invitation(
    way: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    invitation = invited(capsys, "--address", "hub.example")
    text, options = invitation.text, ["--data", "my.csv", "--name", "west", "--label", "ill"]
    Path("mail.txt").write_text(text)
    monkeypatch.setattr(sys, "stdin", io.StringIO(text))
    given = {
        "text": [text, *options], "two lines": [text[:70], text[70:], *options], "last": [*options[:4], text],
        "file": ["mail.txt", *options], "stdin": ["-", *options], "none": options,
    }  # fmt: skip
    if way == "none":
        join_preset([text])
    node, config, data = host_command(*join_preset(given[way]))
    assert config is None
    assert (node.peers, node.name, data.source) == (("hub.example:7700",), "west", "my.csv")
    assert data.label == ("" if way == "last" else "ill")
    assert node.policies == ("network_key",)
    assert node.network_key is not None and node.network_key.parent == Path(".p2pfl/invitations")


def test_an_invited_node_can_pin_its_course_and_be_verbose(capsys: pytest.CaptureFixture[str]) -> None:
    text = invited(capsys, "--address", "hub.example").text
    node, config, _ = host_command(*join_preset([text, "-v", "--course", "digits"]))
    assert config is not None
    assert (node.peers, node.verbose) == (("hub.example:7700",), True)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_it_asks_for_the_invitation_on_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    text = invited(capsys, "--address", "hub.example").text
    monkeypatch.setattr(sys, "stdin", Terminal(f"{text[:80]}\n{text[80:]}\nmore"))
    assert "hub.example:7700" in join_preset(["--data", "my.csv"])[1].values["peers"]
    assert "Paste the invitation" in capsys.readouterr().err
    monkeypatch.setattr(sys, "stdin", Terminal(f"{text}\nmore"))
    join_preset(["-"])  # although there is one from before
    assert "Paste the invitation" in capsys.readouterr().err
    Path(".p2pfl/invitations").rename("aside")
    monkeypatch.setattr(sys, "stdin", Terminal(f"{text[:80]}\n\n"))
    with pytest.raises(ConfigError, match="the invitation is incomplete"):
        join_preset([])


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        ([], "the invitation is missing"),
        (["mail.txt"], "'mail.txt' is neither a file nor an invitation"),
        (["p2pfl1abc"], "the invitation is incomplete"),
    ],
)
def test_a_mistake_is_one_line(
    arguments: list[str], sentence: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    assert main(["join", *arguments]) == 2
    said = capsys.readouterr().err
    assert sentence in said
    assert said.count("\n") == 1
