"""Safe handling of text from users' files and from peers.

Files may have any encoding in which people save them. The text of peers is cleaned when an event or error is made or
shown. So it is safe to print in a terminal, a log, a table of `rich` or a spreadsheet.
"""

import logging
import re
import shlex
import unicodedata
from collections.abc import Iterable, Sequence
from functools import lru_cache

__all__ = [
    "aligned", "cell", "decode_text", "joined", "json_line", "log_line", "log_note", "name_cell", "name_key",
    "one_line", "plain", "printable", "shell_word", "some", "toml_value", "visible", "with_pronoun",
]  # fmt: skip

_ANSI = re.compile(
    r"(?:\x1b\[|\x9b)[0-?]*[ -/]*[@-~]"  # colours, the cursor
    r"|(?:\x1b[\]PX^_]|[\x90\x98\x9d-\x9f])[^\x07\x1b\x9c]*(?:\x07|\x1b\\|\x9c)"  # titles, links, the clipboard
    r"|\x1b[ -/]*[0-~]?"
)
_MARKUP = re.compile(r"\[(?![0-9a-fA-F:.]*:[0-9a-fA-F:.]*(?:%\w+)?\])([a-z#/@][^\[\]]*)\]")  # of rich; no IPv6 address
_STYLES = re.compile(
    "b|black|blink|blue|bold|bright|c|code|conceal|cyan|d|default|dim|emphasize|encircle|frame|green|i|italic|link|"
    "magenta|none|not|o|on|orchid|overline|pretty|prompt|purple|r|red|reset|reverse|s|strike|strong|tan|tree|u|"
    "underline|uu|violet|white|yellow"
)
"""Plain words that `rich` takes for a style.

It ignores other words, such as the one in `uvicorn[standard]`.
"""
_FORMULA = re.compile(r'^(?=[\t\r])|(?:^|(?<=[;\t\n]))(?=[\s"]*[=+@-])')
_OF_WORDS = re.compile(r"[\u00a0\u200c\u200d\u202f\u3000]")  # spaces and joiners that languages need
_UNSEEN = ("Cc", "Cf", "Cs")  # control characters, invisible formatting such as bidirectional overrides, surrogates


def printable(text: str) -> str:
    """The text without control characters, escape sequences and bidirectional overrides. Line feeds stay.

    >>> printable("a \\x1b[31mred\\x1b[0m\\r\\nline")
    'a red\\nline'
    """
    if text.isprintable():
        return text
    return "".join(map(_seen, _ANSI.sub("", text.replace("\r\n", "\n"))))


def one_line(text: str) -> str:
    """The printable text on one line.

    >>> one_line("a name\\n12:00:00 final model 1234")
    'a name 12:00:00 final model 1234'
    """
    return text if text.isprintable() else re.sub(r"\s*\n\s*", " ", printable(text))


def plain(text: str) -> str:
    """The text on one line and without markup: the tags of `rich` get round brackets.

    >>> plain("[bold]hello[/bold] from [fe80::1]:7700 [1, 2]")
    '(bold)hello(/bold) from [fe80::1]:7700 [1, 2]'
    """
    line = one_line(text)
    return _MARKUP.sub(_disarmed, line) if "[" in line else line


def log_line(log: logging.Logger, level: int, sentence: object, **extra: object) -> None:
    """Log a line. A warning keeps its own mark only if a plain stream would show no level, as Python's default does."""
    handlers: list[logging.Handler] = []
    logger = log if level == logging.WARNING else None
    while logger is not None:
        handlers += logger.handlers
        logger = logger.parent if logger.propagate else None
    formats = (each.formatter or logging.Formatter() for each in handlers if isinstance(each, logging.StreamHandler))
    is_bare = any(type(each) is logging.Formatter and "levelname" not in (each._fmt or "") for each in formats)
    line = sentence if is_bare or not handlers else str(sentence).replace("WARNING: ", "", 1)
    log.log(level, "%s", line, extra=extra, stacklevel=2)


def log_note(log: logging.Logger, sentence: object) -> None:
    """Log a line with the level INFO wherever a warning would be seen. Python would hide it by default."""
    if not log.isEnabledFor(logging.WARNING):
        return
    record = log.makeRecord(log.name, logging.INFO, __file__, 0, "%s", (sentence,), None)
    if log.hasHandlers():
        log.handle(record)
    elif logging.lastResort is not None and log.filter(record):
        logging.lastResort.handle(record)


def with_pronoun(name: str, reason: str) -> str:
    """A reason for a sentence that has named its peer already: "bob (0123456789) is late" becomes "it is late"."""
    return re.sub(rf"^{re.escape(name)}(?: \(\w{{1,10}}\))? (?=(?:is|has|was|failed|broke) )", "it ", reason)


def shell_word(value: object) -> str:
    """A path or a name as one argument of a command that the user may copy.

    >>> shell_word("runs/a"), shell_word("my runs/$a")
    ('runs/a', "'my runs/$a'")
    """
    return shlex.quote(str(value))


def some(names: Sequence[str], most: int = 5) -> str:
    """The first names of a list, and the number of the others."""
    shown = ", ".join(names[:most])
    return shown if len(names) <= most else f"{shown} and {len(names) - most} more"


def joined(names: Sequence[str], most: int = 5) -> str:
    """The first names of a list as part of a sentence.

    >>> joined(["a"]), joined(["a", "b", "c"]), joined(["a", "b", "c"], 2)
    ('a', 'a, b and c', 'a, b and 1 more')
    """
    if 1 < len(names) <= most:
        return f"{', '.join(names[:-1])} and {names[-1]}"
    return some(names, most)


def aligned(rows: Iterable[Sequence[str]]) -> list[str]:
    """The lines of a table, one for each row, with its cells in columns.

    >>> aligned([("site", "rows"), ("north\\nwing", "007")])
    ['site        rows', 'north wing  007']
    """
    from tabulate import tabulate  # noqa: PLC0415 - every command loads this module, and few print a table

    cells = [[one_line(text) for text in row] for row in rows]
    table: str = tabulate(cells, tablefmt="plain", disable_numparse=True)
    return table.split("\n") if cells else []


def cell(value: object) -> object:
    """A value for a CSV file. Text that begins like a formula gets an apostrophe, or a spreadsheet would run it.

    Some spreadsheets split lines at semicolons or tabs, and so miss quotation marks, or skip spaces before a formula.

    >>> cell("=1+1"), cell("ill; =1+1"), cell(-1.5), cell("digits")
    ("'=1+1", "ill;' =1+1", -1.5, 'digits')
    """
    return _FORMULA.sub("'", value) if isinstance(value, str) else value


def name_cell(value: object) -> object:
    """A value for a CSV file that a peer may have chosen: on one line, and no formula for any spreadsheet.

    >>> name_cell("\\x1b[0m=1+1"), name_cell("ill; =1+1"), name_cell(-1.5)
    ("'=1+1", "ill;' =1+1", -1.5)
    """
    if not isinstance(value, str):
        return value
    return cell(value if _OF_WORDS.sub("", value).isprintable() else one_line(value))


def json_line(encoded: bytes) -> str:
    """JSON with the same value, as a line for a terminal. Encoders escape only the control characters of ASCII.

    >>> json_line('["ä\\x9b"]'.encode())
    '["ä\\\\u009b"]\\n'
    """
    text = encoded.decode()
    if not text.isprintable():
        import json  # noqa: PLC0415 - every command loads this module, and few need json

        text = "".join(each if each.isprintable() else json.dumps(each)[1:-1] for each in text)
    return f"{text}\n"


def decode_text(content: bytes, errors: str = "strict") -> str:
    """Decode a file in UTF-8, UTF-16 or UTF-32, with or without a byte-order mark.

    The mark or the first zero bytes decide, and never statistics, which mistake short texts for other encodings.
    `errors` is passed to `bytes.decode`. Raises UnicodeDecodeError.

    >>> decode_text("a".encode("utf-8-sig")), decode_text("a".encode("utf-16")), decode_text("a".encode("utf-16-be"))
    ('a', 'a', 'a')
    """
    import json  # noqa: PLC0415 - as above

    return content.decode(json.detect_encoding(content), errors)


def _disarmed(tag: re.Match[str]) -> str:
    first = re.match(r"[a-z]+(?=,|\s|$)", tag[1])  # `rich` ignores a tag whose first word it does not know
    return tag[0] if first and not _STYLES.fullmatch(first[0]) else f"({tag[1]})"


def _seen(character: str) -> str:
    if character.isspace():
        return character if character == "\n" else " "
    return "" if unicodedata.category(character) in _UNSEEN else character


def name_key(name: str) -> str:
    """The key that all spellings of a column's name share.

    >>> name_key(" Blood pressure") == name_key("BLOOD_PRESSURE") == name_key("BloodPressure")
    True
    """
    return _kept_key(name) if len(name) <= 100 else _key(name)  # a peer's long texts must not stay in memory


def _key(name: str) -> str:
    return re.sub(r"[\s_]+", "", unicodedata.normalize("NFKC", name).casefold()) or name


@lru_cache(maxsize=1 << 14)
def _kept_key(name: str) -> str:
    return _key(name)


def toml_value(value: object) -> str:
    """Write a value in TOML, on a single line.

    >>> toml_value({"home town": ["Bern"], "most": float("inf")})
    '{"home town" = ["Bern"], most = inf}'
    """
    import tomlkit  # noqa: PLC0415 - every command loads this module, and few write TOML

    # Only within a nested array does tomlkit write every table inline, with spaces after its commas.
    return tomlkit.item([[value]]).as_string().removeprefix("[[").removesuffix("]]")


def visible(text: str) -> str:
    """A text without the soft hyphens, spaces without width and marks of direction that mail programs add."""
    return "".join(sign for sign in text if unicodedata.category(sign) != "Cf")
