import doctest
import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.color import ANSI_COLOR_NAMES
from rich.console import Console
from rich.default_styles import DEFAULT_STYLES
from rich.errors import MissingStyle
from rich.style import Style
from rich.text import Text

from p2pfl import text as subject
from p2pfl.errors import ConfigError, CourseError, LinkRefused, RemoteError
from p2pfl.node.events import PeerLost, RoundEnded, UpdateMissing
from p2pfl.text import cell, one_line, plain, printable

HOSTILE = (
    "a\x1b]8;;http://x\x1b\\b\x1b]8;;\x1b\\\x1b[2J\x9b31m\u202e\r\n12:00 [bold]forged[/bold] [link=http://x]c[/link]"
)
HARMLESS = "ab 12:00 (bold)forged(/bold) (link=http://x)c(/link)"


@pytest.mark.slow
@given(st.text(st.characters() | st.sampled_from("\x1b\x9b[]/m;\n\r\u2028\u202ea")))
def test_nothing_that_commands_a_terminal_is_left(text: str) -> None:
    assert not [each for each in printable(text) if unicodedata.category(each) in ("Cc", "Cf", "Cs") and each != "\n"]
    assert len(one_line(text).splitlines()) <= 1
    assert plain(plain(text)) == plain(text)


WORDS = [
    "[",
    "]",
    "/",
    " ",
    ":",
    "1",
    "#fff",
    "@click=x",
    "link=http://x",
    "zstd",
    ",",
    *ANSI_COLOR_NAMES,
    *DEFAULT_STYLES,
]


@given(st.lists(st.sampled_from(["[", "]"]) | st.sampled_from([*WORDS, *Style.STYLE_ATTRIBUTES])))
def test_rich_finds_no_style(words: list[str]) -> None:
    for span in Text.from_markup(plain("".join(words)), emoji=False).spans:
        with pytest.raises(MissingStyle):
            Console().get_style(span.style)


def test_every_style_of_one_word_is_known() -> None:
    for word in {*ANSI_COLOR_NAMES, *DEFAULT_STYLES, *Style.STYLE_ATTRIBUTES, "link", "on", "not"}:
        assert plain(f"[{word}]") == f"({word})"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "ws://[fe80::1]:7700/p2pfl/v1",
        "Zoë's GPU, 東京",
        "[1, 2] is not [3, 4]",
        "p2pfl-aio[zstd]",
        "[enforce fail] dict[str, int]",
    ],
)
def test_what_is_harmless_stays_as_it_is(text: str) -> None:
    assert printable(text) == one_line(text) == plain(text) == text


def test_errors_quote_peers_in_plain_text() -> None:
    assert str(LinkRefused(HOSTILE)) == str(CourseError(HOSTILE)) == HARMLESS
    error = RemoteError("bob\x1b[1m", "Train", HOSTILE)
    assert (str(error), error.node, error.reason) == (f"bob failed at Train: {HARMLESS}", "bob", HARMLESS)
    assert str(ConfigError("[course] has\n  two mistakes\x1b[2J")) == "[course] has\n  two mistakes"


def test_events_quote_peers_in_plain_text() -> None:
    assert str(PeerLost("alice", HOSTILE)) == f"alice is gone: {HARMLESS}"
    assert UpdateMissing.because(1, HOSTILE, ValueError(HOSTILE)).peer == HARMLESS
    assert str(RoundEnded(1, 2, {"[bold]f1\n": 0.5})).endswith("2 updates  (bold)f1  0.5000")


def test_examples() -> None:
    assert doctest.testmod(subject).failed == 0


def test_numbers_of_a_spreadsheet_stay_numbers() -> None:
    assert [cell(value) for value in (-1, -0.5, None, "\tx", "\r=x", "a=b")] == [-1, -0.5, None, "'\tx", "'\r=x", "a=b"]
