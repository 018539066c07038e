"""Reproducibility settings, tested in separate processes, because MKL reads its setting only once."""

import os
import subprocess
import sys

import pytest

from tests.sweeps import full

pytestmark = pytest.mark.slow
PRODUCTS = """
import torch
{before}
a, b = torch.randn(8, 5, 300), torch.randn(8, 300, 7)
together = torch.bmm(a, b)
print(all(torch.equal(torch.bmm(x[None].clone(), y[None].clone())[0], z) for x, y, z in zip(a, b, together)))
print(torch.get_num_threads())
"""


@pytest.mark.parametrize("known", ["", full("AVX2")])
def test_products_do_not_depend_on_where_in_memory_they_are(known: str) -> None:
    environment = {name: value for name, value in os.environ.items() if name not in ("MKL_CBWR", "OMP_NUM_THREADS")}
    code = PRODUCTS.format(before="from p2pfl.learn.arithmetic import make_reproducible; make_reproducible()")
    environment |= {"MKL_CBWR": known} if known else {}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["True", "1"]
