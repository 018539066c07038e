"""The site that `make docs` builds needs no other host, highlights code, can be searched, and has the picture."""

import json
import re
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
_ELSEWHERE = re.compile(r"(?:https?:)?//[\w-]")

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("site")]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(folder)]
    built = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stderr
    return folder


class Loads(HTMLParser):
    """Collects the addresses on other hosts that a page may load. A link loads nothing until it is followed."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            is_link = (tag, name) == ("a", "href")
            if not is_link and not name.startswith("xmlns") and _ELSEWHERE.search(value or ""):
                self.found.append(f"<{tag} {name}={value}>")
        if ("data-md-component", "source") in attrs or ("class", "mermaid") in attrs:
            self.found.append(f"{attrs}, for which the theme's script asks another host")

    def handle_data(self, data: str) -> None:
        if self.cdata_elem in ("script", "style") and _ELSEWHERE.search(data):
            self.found.append(data)


def test_the_site_loads_nothing_from_other_hosts(site: Path) -> None:
    for page in site.rglob("*.html"):
        loads = Loads()
        loads.feed(page.read_text("utf-8"))
        assert not loads.found, page
    imported = re.compile(rf"""(?:url\(|@import|<(?:image|use|script)\b[^>]*href=)\s*["']?{_ELSEWHERE.pattern}""")
    for file in [*site.rglob("*.css"), *site.rglob("*.svg")]:
        assert not imported.search(file.read_text("utf-8")), file


def test_programs_and_commands_are_highlighted(site: Path) -> None:
    tutorial = (site / "tutorials/model/index.html").read_text("utf-8")
    assert '<span class="kn">import</span>' in tutorial
    commands = (site / "how-to/install/index.html").read_text("utf-8")
    assert 'pip<span class="w"> </span>install' in commands


def test_the_search_finds_a_method(site: Path) -> None:
    sections = json.loads((site / "search/search_index.json").read_text("utf-8"))["docs"]
    assert "reference/api/#study_1" in [each["location"] for each in sections if "with_propensity" in each["text"]]


def test_no_page_shows_a_comment(site: Path) -> None:
    comment = re.compile(r"(<|&lt;)!--\s*(tests/|table:|end)")
    assert not [page for page in site.rglob("*.html") if comment.search(page.read_text("utf-8"))]


def test_the_first_page_has_the_picture(site: Path) -> None:
    article = (site / "index.html").read_text("utf-8").partition("<article")[2]
    pictures = re.findall(r'<img [^>]*src="([^"]+)"', article)
    assert pictures and all((site / each).is_file() for each in pictures)
