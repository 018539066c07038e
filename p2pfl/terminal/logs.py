"""Log output of commands on stderr, as text or JSON. A node itself never installs log handlers."""

import logging
import time
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Self

import orjson

from p2pfl.errors import P2pflError
from p2pfl.host.monitoring.progress import CourseProgress
from p2pfl.node.events import Event, Observer, Waiting
from p2pfl.node.naming import with_name
from p2pfl.node.node import Node
from p2pfl.node.outages import Outages
from p2pfl.node.waiting import Patience
from p2pfl.terminal.shared_options import LogOptions
from p2pfl.text import log_line, one_line, printable

__all__ = ["JsonLines", "NodeLog", "StderrLog", "TextLines", "add_to_json_lines"]

Fields = Callable[[], Mapping[str, object]]


class JsonLines(logging.Formatter):
    """Formats each log record as one JSON object on one line. `fields`: returns more fields for every line."""

    def __init__(self, fields: Fields = dict) -> None:
        super().__init__()
        self.fields = fields

    def format(self, record: logging.LogRecord) -> str:
        """Time in UTC (RFC 3339), level, logger, message; then `fields`, the event's type and the traceback, if any."""
        row: dict[str, object] = {
            "time": datetime.fromtimestamp(record.created, UTC)
            .isoformat(timespec="milliseconds")
            .replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": _sound(record.getMessage()),
            **self.fields(),
        }
        if event := getattr(record, "event", None):
            row["event"] = event
        if record.exc_info:
            row["exception"] = _sound(self.formatException(record.exc_info))
        return orjson.dumps(row, default=str).decode()


class TextLines(logging.Formatter):
    """Formats each log record as one line of text, followed by its traceback, if any. Removes control characters."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s: %(message)s", "%Y-%m-%dT%H:%M:%S")
        self.converter = time.gmtime

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - the name is that of logging
        """The line without line feeds, because a peer could use them to forge a second line."""
        return one_line(super().formatMessage(record))

    def format(self, record: logging.LogRecord) -> str:
        """The line and the traceback."""
        return printable(super().format(record))


class StderrLog:
    """The log of one command: `with StderrLog(options) as log: ...`. Restores the settings of logging at the end."""

    def __init__(self, options: LogOptions) -> None:
        self._level = options.level
        self._json = JsonLines() if options.log == "json" else None
        self._handler = logging.StreamHandler()  # stderr
        self._handler.setFormatter(self._json or TextLines())
        self._ours, self._root = logging.getLogger("p2pfl"), logging.getLogger()
        self._before = self._ours.level

    def __enter__(self) -> Self:
        self._root.addHandler(self._handler)  # the root logger, so that warnings of libraries get the same format
        self._ours.setLevel(self._level)
        logging.captureWarnings(self._json is not None)
        return self

    def __exit__(self, *_: object) -> None:
        logging.captureWarnings(False)
        self._ours.setLevel(self._before)
        self._root.removeHandler(self._handler)

    def follow(self, node: Node) -> None:
        """In JSON, add the node's id, seat and round to every line, and log its events.

        The text format does not need this, because stdout shows the events.
        """
        if self._json is not None:
            self._json.fields = NodeLog(node).fields

    def last_words(self, error: P2pflError) -> bool:
        """In JSON, log the error that ends the command and return True. In text, return False: the caller prints it."""
        if self._json is not None:
            logging.getLogger("p2pfl.app").error("%s", error)
        return self._json is not None


def add_to_json_lines(fields: Fields) -> None:
    """Add these fields to every line from now on, if a command has given this process a log in JSON."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler.formatter, JsonLines):
            handler.formatter.fields = fields


class NodeLog(Observer):
    """Logs the events of a node, and provides the fields about it for every log line. An observer."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._log = logging.getLogger("p2pfl.events")
        self._progress = CourseProgress()
        self._patience = Patience()
        self._outages = Outages(node, node.dialler.wants)
        node.observe(self)

    def fields(self) -> dict[str, object]:
        """The node's id, seat and round."""
        return {"node": self._node.id, "seat": self._node.seat, "round": self._progress.round}

    def push(self, event: Event) -> None:
        """Called by the node."""
        self._progress.push(event)
        if not self._patience.tells(event):
            return
        level = event.level if self._outages.tells(event) else logging.DEBUG
        if self._log.isEnabledFor(level):
            log_line(self._log, level, self._line(event), event=type(event).__name__)

    def _line(self, event: Event) -> str:
        if isinstance(event, Waiting):
            return self._outages.line(event)
        return with_name(event, self._node.members)


def _sound(text: str) -> str:
    """Escape characters that JSON cannot encode, such as undecodable bytes in file names."""
    return text.encode("utf-8", "backslashreplace").decode()
