"""A warning says once that it is one, however the program has set up logging."""

import logging

import pytest
from rich.logging import RichHandler

from p2pfl.text import log_line

LEVEL, BARE = "%(levelname)s:%(message)s", "%(message)s"


@pytest.mark.parametrize(
    ("formats", "last_line"),
    [
        ([], "[2] WARNING: 5% are late"),
        ([BARE], "[2] WARNING: 5% are late"),
        ([LEVEL], "WARNING:[2] 5% are late"),
        ([LEVEL, BARE], "[2] WARNING: 5% are late"),
    ],
)
def test_a_warning_is_marked_once(formats, last_line, monkeypatch, capsys):
    handlers = [logging.StreamHandler() for _ in formats]
    for handler, form in zip(handlers, formats, strict=True):
        handler.setFormatter(logging.Formatter(form))
    monkeypatch.setattr(logging.getLogger("p2pfl"), "handlers", handlers)
    monkeypatch.setattr(logging.getLogger("p2pfl"), "propagate", False)
    log_line(logging.getLogger("p2pfl.events"), logging.WARNING, "[2] WARNING: 5% are late")
    assert capsys.readouterr().err.splitlines()[-1] == last_line


def test_a_handler_may_show_the_level_itself(monkeypatch, capsys):
    monkeypatch.setattr(logging.getLogger("p2pfl"), "handlers", [RichHandler()])
    log_line(logging.getLogger("p2pfl.events"), logging.WARNING, "WARNING: late")
    assert capsys.readouterr().out.count("WARNING") == 1
