"""Features far from 1 are scaled by numbers that also suit the data of other hosts."""

import pytest
import torch

from p2pfl.data.scaling import Scaling


def column(*values: float) -> torch.Tensor:
    return torch.tensor(values).repeat(25)


def test_features_that_are_near_1_stay_as_they_are() -> None:
    draws = torch.randn(100, 3, generator=torch.Generator().manual_seed(0))
    assert Scaling.needed(draws * 9) is None
    assert Scaling.needed(torch.full((100, 3), 200, dtype=torch.int64)) is None, "these are codes"
    assert Scaling.needed(torch.full((100, 1, 8, 8), 200.0)) is None, "these are images"
    assert Scaling.needed(torch.zeros(0, 3)) is None


def test_one_large_feature_scales_all_but_flags() -> None:
    x = torch.stack([column(20, 40, 60, 80), column(0.1, 0.2, 0.3, 0.4), column(0, 1, 0, 0)], 1)
    scaling = Scaling.needed(x)
    assert scaling == Scaling((50.0, 0.25, 0.0), (22.0, 0.11, 1.0)), "in few digits, and no share of rows is told"
    scaled = scaling.apply(x)
    assert scaled.dtype == torch.float32 and torch.equal(scaled[:, 2], x[:, 2])
    assert scaled[:, :2].std(0).tolist() == pytest.approx([1, 1], abs=0.05)


@pytest.mark.parametrize(
    ("here", "name", "elsewhere", "most"),
    [
        ((2020.0,), "year", 1990.0, 1),
        ((0.0,), "dose", 500.0, 25),
        ((0.0,), "town=Bern", 1.0, 1),
        ((1.0,), "smoker", 1.0, 1),
        ((2020.0, 2020.0, 2020.0, 2020.001), "year", 1990.0, 15),
        ((0.1,), "share", 1.0, 1),
    ],
)
def test_a_column_that_is_constant_here_does_not_explode_elsewhere(
    here: tuple[float, ...], name: str, elsewhere: float, most: float
) -> None:
    """A category that exists only elsewhere keeps its size, too."""
    x = torch.stack([column(20, 40, 60, 80), column(*here).repeat(4)[:100]], 1)
    scaling = Scaling.needed(x, ("age", name))
    assert scaling is not None
    found = abs(float(scaling.apply(torch.tensor([[50.0, elsewhere]]))[0, 1]))
    assert found <= most and (found >= 0.4 or name == "year"), found


def test_figures_have_the_names_of_features() -> None:
    scaling = Scaling((1.0, 2.0), (3.0, 4.0))
    assert scaling.by_name(("a", "b")) == {"a": (1.0, 3.0), "b": (2.0, 4.0)}
    assert scaling.by_name(()) == {"0": (1.0, 3.0), "1": (2.0, 4.0)}
