"""The manual's path for scripts is short, and each of its pages leads to the next."""

import itertools
import re
from pathlib import Path

from tests.manual.test_docs import ROOT, hand_written

TITLE = "From a script to a deployed fine-tuning"
MOST_WORDS = 8000  # with the programs; about forty minutes of reading


def pages() -> list[Path]:
    """The README, and then the pages that the index numbers below the path's title."""
    index = (ROOT / "docs/README.md").read_text("utf-8")
    section = index.partition(f"\n## {TITLE}\n")[2].partition("\n## ")[0]
    targets = re.findall(r"^\d+\. \[.+?\]\((.+?)\)", section, re.MULTILINE)
    return [ROOT / "README.md", *(ROOT / "docs" / target for target in targets)]


def test_the_path_keeps_within_its_words() -> None:
    words = {page.name: len(hand_written(page).split()) for page in pages()}
    assert {"install.md", "trainers.md", "stops.md", "hosts.md", "missing-sites.md"} <= words.keys()
    assert sum(words.values()) <= MOST_WORDS, words


def test_each_page_ends_with_a_link_to_the_next() -> None:
    for page, following in itertools.pairwise(pages()):
        last_line = page.read_text("utf-8").splitlines()[-1]
        link = re.fullmatch(r"Next: \[.+\]\((.+)\)\.", last_line)
        assert link, page
        assert (page.parent / link[1]).resolve() == following.resolve()


def test_the_menu_has_the_same_path() -> None:
    menu = (ROOT / "mkdocs.yml").read_text("utf-8").partition(f"  - {TITLE}:\n")[2].partition("\n  - ")[0]
    assert [ROOT / "docs" / target for target in re.findall(r"\S+\.md", menu)] == pages()[1:]
