"""Which build of torch `make` installs: the real pip, with empty wheels on local indexes."""

import os
import subprocess
import sys
import venv
from pathlib import Path
from zipfile import ZipFile

import pip
import pytest

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has several builds")]

SCRIPT = Path(__file__).with_name("install_torch.py")
CPU, ORDINARY = "2.13.0+cpu", "2.13.0"
WARNING = "3 GB"


class Host:
    """An empty environment, and two indexes: `own`, which pip is set to use, and `pytorch`."""

    def __init__(self, folder: Path, own: list[str], pytorch: list[str]) -> None:
        self.folder = folder
        self.own = index(folder / "own", own)
        self.pytorch = index(folder / "pytorch", pytorch)
        venv.create(folder / "venv", symlinks=True)
        [self.packages] = folder.glob("venv/lib/*/site-packages")
        (self.packages / "pip").symlink_to(Path(pip.__file__).parent)  # to install it takes seconds
        (folder / "constraints.txt").write_text(f"# a comment\ntorch=={ORDINARY}\n")

    def install(self, *build: str) -> subprocess.CompletedProcess[str]:
        command = [self.folder / "venv/bin/python", "-I", SCRIPT, "constraints.txt", self.pytorch, *build]
        settings = {"PIP_CONFIG_FILE": os.devnull, "PIP_INDEX_URL": self.own, "PIP_NO_CACHE_DIR": "1"}
        environment = {"PATH": os.environ["PATH"], **settings}
        return subprocess.run(command, cwd=self.folder, env=environment, capture_output=True, text=True, check=False)

    @property
    def installed(self) -> list[str]:
        return [path.stem.removeprefix("torch-") for path in self.packages.glob("*.dist-info")]


def index(folder: Path, versions: list[str]) -> str:
    """The address of a new index with these versions of torch."""
    page = folder / "torch"
    page.mkdir(parents=True)
    for version in versions:
        with ZipFile(page / f"torch-{version}-py3-none-any.whl", "w") as wheel:
            info = f"torch-{version}.dist-info"
            wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: torch\nVersion: {version}\n")
            wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr(f"{info}/RECORD", "")
    links = "".join(f'<a href="{path.name}">{path.name}</a>' for path in page.iterdir())
    (page / "index.html").write_text(f"<!DOCTYPE html>{links}")
    return folder.as_uri()


def test_the_cpu_build_comes_from_the_sources_of_pip_first(tmp_path: Path) -> None:
    host = Host(tmp_path, own=[ORDINARY, CPU, "2.14.0+cpu"], pytorch=[CPU])
    done = host.install()
    assert (done.returncode, host.installed) == (0, [CPU])
    assert host.pytorch not in done.stdout and WARNING not in done.stdout


def test_else_it_comes_from_the_index_of_pytorch(tmp_path: Path) -> None:
    host = Host(tmp_path, own=[ORDINARY], pytorch=[CPU])
    done = host.install()
    assert (done.returncode, host.installed) == (0, [CPU])
    assert WARNING not in done.stdout and "ERROR" not in done.stderr


def test_else_the_ordinary_build_comes_after_its_size(tmp_path: Path) -> None:
    host = Host(tmp_path, own=[ORDINARY], pytorch=["2.12.0+cpu"])
    done = host.install()
    assert (done.returncode, host.installed) == (0, [ORDINARY])
    assert done.stdout.index(WARNING) < done.stdout.index(f"torch-{ORDINARY}-py3")


def test_a_build_that_was_asked_for_replaces_the_other_and_stays(tmp_path: Path) -> None:
    host = Host(tmp_path, own=[ORDINARY, CPU], pytorch=[CPU])
    for build, expected in ((["cpu"], CPU), (["cuda"], ORDINARY), ([], ORDINARY)):
        assert host.install(*build).returncode == 0
        assert host.installed == [expected]


@pytest.mark.parametrize(("build", "own"), [("cuda", [CPU]), ("gpu", [ORDINARY, CPU])], ids=["missing", "unknown"])
def test_make_stops_if_the_build_cannot_be_had(tmp_path: Path, build: str, own: list[str]) -> None:
    host = Host(tmp_path, own=own, pytorch=[CPU])
    assert host.install(build).returncode != 0
    assert host.installed == []
