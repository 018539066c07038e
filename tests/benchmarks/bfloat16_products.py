"""`python bfloat16_products.py SCRIPT ARGUMENTS` runs a script whose bfloat16 matrices are multiplied as on a GPU.

That is in float32, with the result rounded to bfloat16. Without bfloat16 instructions, torch's own way on a CPU is up
to sixty times slower.
"""

import runpy
import sys
import warnings
from functools import partial

import torch


def product(function, *matrices, **factors):
    dtype = matrices[0].dtype
    if dtype == torch.bfloat16:
        matrices = [each.float() for each in matrices]
    return function(*matrices, **factors, out=matrices[0].new_empty(0)).to(dtype)


if __name__ == "__main__":
    library = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings(action="ignore"):  # that a kernel is replaced
        for name in ("mm", "addmm", "bmm"):
            library.impl(name, partial(product, getattr(torch, name)), "CPU")
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
