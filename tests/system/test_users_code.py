"""The user's own code is told from that of Python, of installed packages and of p2pfl."""

import gc
import json
import weakref
from importlib.machinery import ModuleSpec
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest

import p2pfl
from p2pfl.script.simulation.process_state import is_users_module
from p2pfl.system.users_code import is_users_file


@pytest.mark.parametrize("file", [json.__file__, np.__file__, p2pfl.__file__, "<frozen os>"], ids=range(4))
def test_the_files_of_python_and_of_packages_are_not_the_users(file):
    assert not is_users_file(file)


def test_a_script_is_the_users():
    assert is_users_file(__file__)


def test_a_package_may_put_any_object_in_place_of_its_module():
    assert not is_users_module(SimpleNamespace())


@pytest.mark.slow
def test_a_module_of_the_users_is_not_kept_alive():
    module = ModuleType("helpers")
    module.__spec__ = ModuleSpec("helpers", None, origin=__file__)
    assert is_users_module(module)
    reference = weakref.ref(module)
    del module
    gc.collect()
    assert reference() is None
