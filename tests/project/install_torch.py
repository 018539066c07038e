"""Installs the pinned torch for `make`: its small CPU build, unless another is asked for or is there already.

It runs in a new environment, which has only pip. What torch itself needs is installed later, with p2pfl.
"""

import argparse
import re
import subprocess
import sys
from importlib import metadata
from pathlib import Path

PIP = (sys.executable, "-m", "pip", "install", "--no-compile", "--no-deps", "--disable-pip-version-check")


def install(version: str, build: str | None, cpu_index: str) -> int:
    """Returns the exit code."""
    if sys.platform != "linux":  # macOS has one build, which is small and comes with p2pfl
        return 0
    if build is None and _is_installed(version):
        return 0
    if build != "cuda":
        cpu = f"torch=={version}+cpu"
        if _try("pip's own sources", cpu):
            return 0
        if _try(cpu_index, cpu, "--index-url", cpu_index, "--retries", "1"):
            return 0
    print("Installing the ordinary build of torch. With CUDA it downloads about 3 GB; Ctrl-C stops it.", flush=True)
    return subprocess.call([*PIP, f"torch=={version},!={version}+cpu"])


def _is_installed(version: str) -> bool:
    """In any build."""
    return any(each.version.partition("+")[0] == version for each in metadata.distributions(name="torch"))


def _try(source: str, *arguments: str) -> bool:
    """Whether pip has installed it. Its progress is shown, but of its errors only the last line."""
    print(f"Looking for the CPU build of torch (about 200 MB) in {source}", flush=True)
    pip = subprocess.run([*PIP, *arguments], stderr=subprocess.PIPE, text=True, check=False)
    if pip.returncode:
        reason = pip.stderr.strip().rpartition("\n")[2]
        print(f"Not installed from there ({reason})", flush=True)
    return pip.returncode == 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("constraints", type=Path, help="a file with a line torch==VERSION")
    parser.add_argument("cpu_index", help="the address of PyTorch's index of CPU builds")
    parser.add_argument("build", nargs="?", choices=("cpu", "cuda"), metavar="TORCH_BUILD")
    given = parser.parse_args()
    [pinned] = re.findall(r"^torch==(\S+)", given.constraints.read_text("utf-8"), re.MULTILINE)
    sys.exit(install(pinned, given.build, given.cpu_index))
