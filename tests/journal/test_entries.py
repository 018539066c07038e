"""The source names an entry of a journal only through `JournalEntry`, and each entry has one writer."""

import ast
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

import p2pfl
from p2pfl.journal.entries import JournalEntry

ROOT = Path(p2pfl.__file__).parent
CALL = re.compile(r"(?i)(journal|durable|(journal|_opened)\(.*\))\.(keep|kept|intact|drop)$")
ALIAS = re.compile(r"(\w+) = JournalEntry\.(\w+)")
PASSED_ON = {"rounds/durable.py", "peer_protocol/member/runs.py", "course/hosting/joining/resume.py"}
OF_OLDER_RUNS = {JournalEntry.DISCARDED}  # Only its file's presence is looked at, which shows that a vote has existed.


@cache
def uses() -> list[tuple[str, str, str]]:
    """The module, the method and the entry of each call of a journal. An undeclared name is given as it is written."""
    texts = {path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8") for path in ROOT.rglob("*.py")}
    public = {name: entry for text in texts.values() for name, entry in ALIAS.findall(text) if name[0] != "_"}
    found = []
    for module, text in texts.items():
        if not re.search(r"\.(keep|kept|intact|drop)\(", text):
            continue
        aliases = public | dict(ALIAS.findall(text))
        for call in ast.walk(ast.parse(text)):
            if isinstance(call, ast.Call) and (called := CALL.search(ast.unparse(call.func))):
                name = ast.unparse(call.args[called[1] == "durable"])
                alias = aliases.get(name.rpartition(".")[2])
                found.append((module, called[3], f"JournalEntry.{alias}" if alias else name))
    return found


@pytest.mark.slow
def test_the_source_uses_the_declared_names_and_no_others() -> None:
    used = {entry for module, _, entry in uses() if not (entry == "name" and module in PASSED_ON)}
    assert used == {f"JournalEntry.{entry.name}" for entry in set(JournalEntry) - OF_OLDER_RUNS}


def test_an_entry_is_written_by_one_module() -> None:
    writers = defaultdict(set)
    for module, method, entry in uses():
        if method == "keep":
            writers[entry].add(module)
    # Groups and courses each store the state of a Voter. Exact sums add their topic to the name.
    assert {entry for entry in writers if len(writers[entry]) > 1} == {"JournalEntry.VOTE", "JournalEntry.SUMS"}
    assert not [entry for entry in JournalEntry if entry.startswith((JournalEntry.SUMS.of_topic(""), "held-"))]
