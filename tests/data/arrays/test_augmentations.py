"""Each augmentation does what its name says, with a draw of its own for each example."""

import pytest
import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.data.arrays.augmentations import AUGMENTATIONS
from p2pfl.learn.seeded import seeded

IMAGE = torch.rand(3, 16, 24, generator=torch.Generator().manual_seed(0))


def copies(name: str, image: Tensor = IMAGE) -> Tensor:
    batch = image.repeat(400, 1, 1, 1)
    with seeded(1):
        found = AUGMENTATIONS[name](batch)
    assert found.shape == batch.shape
    assert torch.equal(batch[0], image)
    return found


@pytest.mark.parametrize(
    ("name", "share"), [("flip", 0.5), ("colour", 0.8), ("grey", 0.2), ("blur", 0.5), ("affine", 1), ("noise", 1)]
)
def test_the_documented_share_of_the_examples_changes(name: str, share: float) -> None:
    assert (copies(name) != IMAGE).flatten(1).any(1).float().mean() == pytest.approx(share, abs=0.08)


def test_crop_gives_every_window_of_the_padded_image_and_nothing_else() -> None:
    windows = functional.pad(IMAGE, (3, 3, 2, 2)).unfold(1, 16, 1).unfold(2, 24, 1).permute(1, 2, 0, 3, 4).flatten(0, 1)
    assert torch.equal(copies("crop").unique(dim=0), windows.unique(dim=0))


def test_flip_and_grey_have_one_other_result() -> None:
    luma = (0.299 * IMAGE[0] + 0.587 * IMAGE[1] + 0.114 * IMAGE[2]).expand(3, -1, -1)
    for name, other in (("flip", IMAGE.flip(2)), ("grey", luma)):
        assert all(torch.equal(each, IMAGE) or torch.allclose(each, other) for each in copies(name))


def test_colour_only_scales_an_even_grey_image() -> None:
    found = copies("colour", torch.ones(3, 4, 4)).flatten(1)
    assert found.std(1).max() < 1e-6
    assert (found.min(), found.max()) == pytest.approx((0.6, 1.4), abs=0.02)


def test_blur_spreads_a_point_evenly_within_its_channel() -> None:
    point = torch.zeros(2, 5, 5)
    point[0, 2, 2] = 1
    found = copies("blur", point)
    torch.testing.assert_close(found.sum((2, 3)), torch.tensor([1.0, 0.0]).expand(400, 2))
    torch.testing.assert_close(found, found.transpose(2, 3).flip(3))


def test_affine_keeps_a_disc_round_in_a_wide_image() -> None:
    rows, columns = torch.meshgrid(torch.arange(32.0) - 15.5, torch.arange(64.0) - 31.5, indexing="ij")
    found = copies("affine", (rows.hypot(columns) < 6).float()[None])[:, 0]

    def mean(values: Tensor) -> Tensor:
        return (found * values).sum((1, 2), keepdim=True) / found.sum((1, 2), keepdim=True)

    down, right = rows - mean(rows), columns - mean(columns)
    assert (mean(down * right) / mean(down * down)).abs().max() < 0.02
    assert 6 < mean(columns).abs().max() < 11


def test_noise_has_a_deviation_of_a_tenth() -> None:
    assert (copies("noise") - IMAGE).std() == pytest.approx(0.1, rel=0.01)
