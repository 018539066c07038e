"""The programs of the page on simulating a protocol print what it says."""

import runpy
import sys
from pathlib import Path

import pytest

from tests.manual.test_docs import ROOT, blocks

pytestmark = pytest.mark.slow
PAGE = "docs/how-to/simulate-a-protocol.md"


@pytest.mark.smoke
def test_the_programs_print_what_the_page_says(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    for block in blocks(PAGE, "python"):
        path = tmp_path / block.split()[1]
        path.write_text(block)
        runpy.run_path(str(path), run_name="__main__")
        (line,) = capsys.readouterr().out.splitlines()
        assert f"This prints `{line}`" in (ROOT / PAGE).read_text("utf-8")
    del sys.modules["rumour"]
