"""The server of a simulation imports what each forked member would otherwise import again."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfl.script.simulation import preloading


@pytest.mark.parametrize("library", ["torch", "json"])
def test_the_modules_for_torch_follow_its_import(library: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = tmp_path / "script.py"
    script.write_text(f"import {library}\n", "utf-8")
    loaded: dict[str, None] = {}
    monkeypatch.setattr(preloading, "sys", SimpleNamespace(argv=[str(script)], modules=loaded))
    monkeypatch.setattr(preloading, "import_module", loaded.setdefault)
    monkeypatch.setattr(preloading, "_watch_identity", list)
    monkeypatch.setattr(preloading, "_has_threads", bool)
    assert preloading.preload(None, ["csv"]) is None
    assert {library, "csv"} <= loaded.keys()
    assert ({"torch._dynamo", "p2pfl.privacy.record_budget"} <= loaded.keys()) == (library == "torch")
