"""The files of the page on web services."""

from pathlib import Path

from tests.manual.test_docs import blocks

NAMES = ("learner.py", "main.py", "server.py", "test_learner.py")
FILES = dict(zip(NAMES, blocks("docs/how-to/service.md", "python"), strict=True))


def write(folder: Path, name: str, *changes: tuple[str, str]) -> None:
    """Copy a file of the page, with the changes that a reader makes for their hosts."""
    text = FILES[name]
    for old, new in changes:
        assert old in text, old
        text = text.replace(old, new)
    folder.mkdir(exist_ok=True)
    (folder / name).write_text(text)
