"""Import paths and hints."""

import math
import sys
from pathlib import Path

import pytest

from p2pfl.errors import ConfigError, unknown
from p2pfl.learn.import_path import load_callable, named_files


def test_modules_and_files(tmp_path: Path) -> None:
    assert load_callable("model.name", "math:sqrt") is math.sqrt
    path = tmp_path / "net.py"
    path.write_text(
        "from __future__ import annotations\nfrom dataclasses import dataclass\n@dataclass\nclass Net: a: int = 3\n"
    )
    assert load_callable("model.name", f"{path}:Net")().a == 3


@pytest.mark.parametrize(
    ("path", "words"),
    [
        ("no_such_module_anywhere:Net", "module 'no_such_module_anywhere' cannot be imported"),
        ("math:sqroot", "math has no class or function 'sqroot'"),
        ("math:pi", "math has no class or function 'pi'"),
        ("./nowhere.py:Net", "there is no file nowhere.py"),
        (":Net", "cannot be imported"),
    ],
)
def test_mistakes(path: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        load_callable("model.name", path)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("a = 1\nb = a.c\n", r"cannot be imported: AttributeError at .*mine.py, line 2: 'int' object has no"),
        ("a = = 1\n", r"cannot be imported: SyntaxError: .*mine.py, line 1"),
    ],
)
def test_a_file_that_fails_is_told_by_its_line(tmp_path: Path, text: str, words: str) -> None:
    (tmp_path / "mine.py").write_text(text)
    with pytest.raises(ConfigError, match=words):
        load_callable("model.name", f"{tmp_path}/mine.py:Net")


def test_hints() -> None:
    assert str(unknown("train.loss", "mze", ["mse", "bce"])).endswith("did you mean 'mse'?")
    assert str(unknown("train.loss", "qqq", ["mse", "bce"])).endswith("it must be one of bce, mse")


def test_a_file_imports_the_modules_beside_it(tmp_path: Path) -> None:
    (tmp_path / "beside_it.py").write_text("VALUE = 7\n")
    (tmp_path / "mine.py").write_text("from beside_it import VALUE\n\n\ndef value():\n    return VALUE\n")
    assert load_callable("model.name", f"{tmp_path / 'mine.py'}:value")() == 7


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.mark.parametrize(
    ("top", "first"),
    [
        ("plain-folder", None),
        ("relative_package", "import relative_package.sizes\nfrom .nets.mine import Net\n"),
        ("json", "from .nets.mine import Net\n"),  # an installed package has this name
    ],
)
def test_relative_imports(tmp_path: Path, top: str, first: str | None) -> None:
    mine = "from ..sizes import WIDTH\nfrom . import layers\nclass Net: width = WIDTH + layers.MORE\n"
    files = {"sizes.py": "WIDTH = 7\n", "nets/layers.py": "MORE = 1\n", "nets/mine.py": mine}
    files["loss.py"] = "def net():\n    from .nets.mine import Net\n    return Net\n"
    write(tmp_path / top, files | ({} if first is None else {"__init__.py": first, "nets/__init__.py": ""}))
    net = load_callable("model.name", f"{tmp_path / top}/nets/mine.py:Net")
    assert net.width == 8
    assert load_callable("model.loss", f"{tmp_path / top}/loss.py:net")() is net
    assert f"{tmp_path / top}/nets/mine.py" in named_files([sys.modules[net.__module__]])
    if first is not None:
        assert load_callable("model.name", f"{tmp_path / top}/__init__.py:Net") is net
    write(tmp_path / top, {"nets/mine.py": f"{mine}Net.width = 9\n"})
    assert load_callable("model.name", f"{tmp_path / top}/nets/mine.py:Net").width == 9


def test_a_file_without_relative_imports_does_not_run_its_package(tmp_path: Path) -> None:
    write(tmp_path, {"__init__.py": "raise RuntimeError\n", "mine.py": "class Net: pass\n"})
    assert load_callable("model.name", f"{tmp_path}/mine.py:Net").__name__ == "Net"


@pytest.mark.parametrize(
    ("text", "cause"),
    [("import argparse\nargparse.ArgumentParser().parse_args()\n", "command line"), ("\nraise SystemExit\n", "ends")],
)
@pytest.mark.parametrize("by_file", [True, False])
def test_a_script_that_ends_the_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, cause: str, by_file: bool
) -> None:
    write(tmp_path, {"ending_script.py": text})
    monkeypatch.setattr(sys, "argv", ["p2pfl", "node"])
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match=rf"^model\.name.*{cause}.*ending_script\.py, line 2"):
        load_callable("model.name", f"{tmp_path}/ending_script.py:Net" if by_file else "ending_script:Net")
