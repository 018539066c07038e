"""Code decides by the kind or a field of an error or event, never by its text, so that any wording can improve."""

import ast
import copy
import errno
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pfl import errors
from p2pfl.course.config import from_mapping
from p2pfl.errors import ConfigError, HandshakeFailed, JournalError, LinkTruncated
from p2pfl.journal.disk import Folder
from p2pfl.node.events import PeerUnreached

PACKAGE = Path(errors.__file__).parent
FOREIGN = {  # a library or the system gives nothing but text
    "course/building/data_function.py:described",  # a worker of torch's DataLoader
    "course/typed_tables.py:typed_table",  # msgspec
    "data/limits.py:within_memory",  # torch
    "data/text/records.py:_not_json",  # orjson
    "learn/training/accelerator.py:is_out_of_memory",  # torch
    "link/web/upgrade.py:_tls_failure",  # OpenSSL
}
FORMATS = {  # releases have stored or send these words, so they cannot change anyway
    "results/report/document.py:limits",  # the lines of a verdict in report.json
    "results/report/document.py:results",
    "course/status/html_page.py:verdict_section",
    "terminal/console.py:line",  # the same prefix of a warning
    "rounds/server/end_reason.py:stored",
    "tables/vertical/parties.py:_said",  # the class that begins a peer's reason
    "text.py:log_line",  # the prefix of a warning
}
NAMES = {  # these find an id, an option or a setting in any sentence, whatever its other words are
    "course/typed_tables.py:readable_tables",
    "node/naming.py:with_name",
    "node/naming.py:without_ids",
    "node/outages.py:line",
    "sim/faults/history.py:__str__",
}
REPEATS = {  # these leave out a sentence that was said already
    "course/policy/terms_page.py:_readers",
    "node/outages.py:is_new_cause",
    "text.py:with_pronoun",  # only a name; in other wordings, it is shown twice
}
SHARED = {  # these look for the very constant or field from which the message was made
    "cli/report.py:_tell_of_methods",
    "course/simulation/training.py:notice",
    "script/simulation/record.py:drop_advice",
}
SEARCHES = {
    "startswith", "endswith", "partition", "rpartition", "split", "rsplit", "replace", "removeprefix", "removesuffix",
    "find", "index", "count", "search", "match", "fullmatch", "sub", "findall",
}  # fmt: skip
MESSAGE = re.compile(r"(?:^|_)(reason|why|sentence|note|warning|problem|remedy|advice|what|loss|msg|refusal|detail)$")
ERROR = re.compile(r"(?:^|[_.])(error|failure|cause|event|exception)$")


def is_message(node: ast.AST, names: set[str]) -> bool:
    """Whether this is the text of an error, or has the name of a message. `names`: variables that hold one."""
    match node:
        case ast.Call(ast.Name("str" | "repr"), [value]):
            return bool(ERROR.search(ast.unparse(value))) or is_message(value, names)
        case ast.Call(ast.Name("plain"), [value]) | ast.NamedExpr(_, value) | ast.BoolOp(_, [value, *_]):
            return is_message(value, names)
        case ast.Call(ast.Attribute(value, "lower" | "casefold" | "strip")):
            return is_message(value, names)
        case ast.Name(name) | ast.Attribute(_, name):
            return name in names or bool(MESSAGE.search(name))
    return False


def is_text(node: ast.AST) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def reads_message(node: ast.AST, names: set[str]) -> bool:
    match node:
        case ast.Call(ast.Attribute(_, "partition" | "split"), [ast.Constant("\n") | ast.Call(ast.Name("chr"))]):
            return False  # takes lines apart
        case ast.Call(ast.Attribute(_, "startswith"), [start]) if "WARNING" in ast.unparse(start):
            return True
        case ast.Call(ast.Attribute(_, method), [ast.Constant("; "), *_]) if method in SEARCHES:
            return True
        case ast.Call(ast.Attribute(holder, method), [_, *_] as arguments) if method in SEARCHES:
            searched = arguments if method in ("search", "match", "fullmatch", "sub", "findall") else [holder]
            return any(is_message(each, names) for each in searched)
        case ast.Compare(_, [ast.In() | ast.NotIn()], [right]):
            return is_message(right, names)
        case ast.Compare(left, [ast.Eq() | ast.NotEq()], [right]):
            has_words = isinstance(right, ast.JoinedStr) or (is_text(right) and " " in right.value)
            return has_words and is_message(left, names)
    return False


def readers(source: str) -> Iterator[str]:
    """The functions that search, cut, compare or rewrite a message."""
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, (ast.FunctionDef, ast.AsyncFunctionDef)):
            nodes = list(ast.walk(function))
            assigned = (each for each in nodes if isinstance(each, ast.Assign) and is_message(each.value, set()))
            names = {ast.unparse(each.targets[0]) for each in assigned}
            if any(reads_message(node, names) for node in nodes):
                yield function.name


@pytest.mark.slow
def test_only_the_listed_functions_read_a_message() -> None:
    files = {path.relative_to(PACKAGE).as_posix(): path.read_text("utf-8") for path in PACKAGE.rglob("*.py")}
    found = {f"{file}:{name}" for file, source in files.items() for name in readers(source)}
    assert found == FOREIGN | FORMATS | NAMES | REPEATS | SHARED


@pytest.mark.parametrize(
    "code",
    [
        "return 'regression' in str(error)",
        "return self._reason.startswith(SPENT)",
        "return text.rpartition('; ')[0]",
        "return str(role.failure).replace(ALLOW, ASK)",
        "return re.search(PATTERN, event.reason.lower())",
        "return event.what != 'the end of the course'",
        "said = str(error); return name in said",
    ],
)
def test_the_search_finds(code: str) -> None:
    assert list(readers(f"def decide(): {code}")) == ["decide"]


def test_an_error_keeps_its_problem_and_remedy_apart() -> None:
    error = copy.copy(ConfigError("a; b is 1", remedy="raise it", settings=("train.lr",)))
    assert (str(error), error.problem, error.remedy) == ("a; b is 1; raise it", "a; b is 1", "raise it")
    assert error.settings == {"train.lr"}


def test_a_refused_course_names_its_settings_and_takes_other_advice() -> None:
    with pytest.raises(ConfigError) as raised:
        from_mapping({"course": {"name": "fedbuff", "server_trains": True}})
    error = copy.copy(raised.value)
    assert "course.server_trains" in error.settings
    assert error.worded({}) == str(raised.value)
    assert error.worded({"course.server_trains": "ask"}).endswith("; ask")


@pytest.mark.parametrize(("number", "disk"), [(errno.ENOSPC, "full"), (errno.EDQUOT, "full"), (errno.EIO, "failing")])
def test_the_state_of_a_disk_follows_from_the_number_of_its_error(tmp_path, monkeypatch, number, disk) -> None:
    def fail(*_, **__):
        raise OSError(number, "in another language")

    folder = Folder(tmp_path)
    monkeypatch.setattr("p2pfl.journal.disk.whole_file", fail)
    with pytest.raises(JournalError) as raised:
        folder.store("round", b"")
    assert raised.value.disk == disk
    assert not JournalError("the disk is full").disk


def test_a_failed_dial_keeps_the_fields_of_its_error() -> None:
    stranger = HandshakeFailed("no", expected="north")
    assert PeerUnreached.because("a:1", stranger, 1).expected == "north"
    assert PeerUnreached.because("a:1", LinkTruncated("no"), 1).fault == "truncated"
