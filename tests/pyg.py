"""PyG, for the tests that need it. It does not load with the pinned torch, so they run in `make test-pyg`."""

import warnings
from typing import Any

import pytest


def pyg(module: str) -> Any:
    """A module of PyG, such as "nn". Without PyG, the test is skipped."""
    with warnings.catch_warnings(action="ignore"):  # it uses parts of torch that are deprecated
        return pytest.importorskip(f"torch_geometric.{module}", reason="needs PyG, which `make test-pyg` has")
