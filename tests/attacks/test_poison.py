"""Poisoned examples."""

import pytest
import torch

from p2pfl.attacks.poison import check_poison, poisoned, triggered
from p2pfl.attacks.spec import AttackSpec
from p2pfl.data.dataset import Dataset
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError

FLIP = AttackSpec("label-flip", (1,))
BACKDOOR = AttackSpec("backdoor", (1,), target=3, share=0.25)


@pytest.fixture(scope="module")
def digits() -> Dataset:
    return load_dataset(DataSpec())


def test_classes_change_places(digits: Dataset) -> None:
    found = poisoned(FLIP, digits, seed=0)
    assert torch.equal(found.y, 9 - digits.y) and found.x is digits.x


def test_who_trains_honestly_has_the_true_data(digits: Dataset) -> None:
    assert poisoned(AttackSpec("ipm", (1,)), digits, seed=0) is digits


def test_a_share_has_the_trigger_and_is_called_by_the_target(digits: Dataset) -> None:
    before = digits.x.clone()
    found = poisoned(BACKDOOR, digits, seed=0)
    changed = (found.x != digits.x).flatten(1).any(1)
    white = (found.x[..., -2:, -2:] == 1).flatten(1).all(1)
    assert white.float().mean() == pytest.approx(0.25, abs=0.03)
    assert (found.y[white] == 3).all() and torch.equal(found.y[~white], digits.y[~white])
    assert not (changed & ~white).any()
    assert torch.equal(found.x[..., :-2, :], digits.x[..., :-2, :]), "nothing but the corner"
    assert torch.equal(before, digits.x), "the true data stay"


def test_success_is_measured_on_what_is_not_of_the_target(digits: Dataset) -> None:
    found = triggered(digits, BACKDOOR)
    assert len(found) == int((digits.y[digits.test_indices] != 3).sum()) > 300
    x, y = found.dataset.batch(found.indices)
    assert (y == 3).all() and (x[..., -2:, -2:] == 1).all()


def test_data_that_cannot_be_poisoned_are_refused(digits: Dataset) -> None:
    flat = Dataset("table", digits.x.flatten(1), digits.y, digits.classes, digits.train_indices, digits.test_indices)
    numbers = Dataset("prices", digits.x, digits.y.float(), (), digits.train_indices, digits.test_indices)
    check_poison(FLIP, flat)
    check_poison(AttackSpec("ipm", (1,)), numbers)
    with pytest.raises(ConfigError, match=r"attack.name is 'backdoor', but table has no images"):
        check_poison(BACKDOOR, flat)
    with pytest.raises(ConfigError, match=r"attack.name is 'label-flip', but prices has no classes"):
        check_poison(FLIP, numbers)
    with pytest.raises(ConfigError, match=r"attack.target is 10, but the classes are 0 to 9"):
        check_poison(AttackSpec("backdoor", (1,), target=10), digits)
