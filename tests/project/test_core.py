"""The core loads by itself."""

import json
import subprocess
import sys

import pytest

from tests.project.test_architecture import COMPOSITION_ROOTS, CORE, MODULES

pytestmark = pytest.mark.slow
PROGRAM = """
import importlib, json, sys
sys.modules["torch"] = None
for name in sys.argv[1:]:
    importlib.import_module(name)
print(json.dumps(sorted({name.split(".")[1] for name in sys.modules if name.startswith("p2pfl.")})))
"""


def test_every_module_of_the_core_loads_without_torch_and_without_the_rest() -> None:
    core = sorted(folder for layer in CORE for folder in layer)
    adapter = {each.name for each in MODULES if each.folder == "modules"} - {"modules"}
    spared = COMPOSITION_ROOTS | adapter  # it works on torch's objects, so the core must load it late
    names = [f"p2pfl.{each.name}" for each in MODULES if each.folder in core and each.name not in spared]
    done = subprocess.run([sys.executable, "-c", PROGRAM, *names], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == sorted([*core, "script"])  # `import p2pfl` loads script/places/start_up.py
