"""Random formulas and conditions against the stored answers of R."""

import pytest

from tests.published.formula_cases import ANSWERS, SEEDS, verdict

pytestmark = pytest.mark.slow


def test_nine_in_ten_are_answered_and_none_differs():
    verdicts = [verdict(seed, answer) for seed, answer in zip(SEEDS, ANSWERS.read_text().splitlines(), strict=True)]
    assert not [details for kind, details in verdicts if kind == "differs"]
    kinds = [kind for kind, _ in verdicts]
    assert kinds.count("equal") >= 0.9 * (len(kinds) - kinds.count("R fails")) > 90
