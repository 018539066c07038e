"""A compute around another one is a compute, too."""

import pytest

from p2pfl.compute.around import ComputeDecorator
from p2pfl.compute.inline import Inline
from tests.compute.kit import Check, check_compute


@pytest.mark.slow
@check_compute
async def test_conformance(check: Check) -> None:
    await check(lambda: ComputeDecorator(Inline()))


def test_looks_like_the_other_one() -> None:
    inner = Inline()
    assert (ComputeDecorator(inner).parallel, repr(ComputeDecorator(inner))) == (inner.parallel, repr(inner))
