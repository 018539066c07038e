"""Files of ratings: their content, errors, and the items drawn as negatives."""

from pathlib import Path

import numpy as np
import pytest

from p2pfl.data.dataset import Dataset
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.ratings import find_ratings
from p2pfl.errors import ConfigError

MOVIELENS = Path(__file__).parents[3] / "ml-100k"
RATINGS = """userId,movieId,rating,timestamp
7,30,4.5,11
7,10,1,12
12,30,3,10
12,20,2,13
12,10,5,14
"""


def load(tmp_path: Path, text: str = RATINGS, name: str = "ratings.csv", **options: object) -> Dataset:
    path = tmp_path / name
    path.write_text(text, "utf-8")
    return load_dataset(DataSpec(source=str(path), **options))  # type: ignore[arg-type]  # names are checked by the class


@pytest.mark.parametrize("header", ["userId,movieId,rating", "User ID,Item-ID,Rating", "USER,movie_id,rating"])
def test_users_and_items_are_numbered(tmp_path: Path, header: str) -> None:
    found = load(tmp_path, RATINGS.replace("userId,movieId,rating", header))
    assert found.x.tolist() == [[0, 2], [0, 0], [1, 2], [1, 1], [1, 0]]
    assert (found.y.tolist(), found.classes, found.sizes) == ([4.5, 1, 3, 2, 5], (), (2, 3))
    assert found.groups is not None
    assert (found.groups.tolist(), found.group_names) == ([0, 0, 1, 1, 1], ("7", "12"))


@pytest.mark.parametrize(("name", "between"), [("u.data", "\t"), ("ratings.dat", "::"), ("ratings.csv", ",")])
def test_folders_of_movielens_are_read_as_they_are(tmp_path: Path, name: str, between: str) -> None:
    text = RATINGS if name == "ratings.csv" else RATINGS.partition("\n")[2]
    load(tmp_path, text.replace(",", between), name)
    found = load_dataset(DataSpec(source=str(tmp_path)))
    assert (found.x.tolist(), found.y.tolist()) == ([[0, 2], [0, 0], [1, 2], [1, 1], [1, 0]], [4.5, 1, 3, 2, 5])


def test_natural_ids_may_be_others_than_users(tmp_path: Path) -> None:
    text = "user,item,rating,shop\n" + 3 * "a,x,1,north\nb,x,2,south\nc,y,3,north\n"
    assert load(tmp_path, text, group="shop").group_names == ("north", "south")
    assert load(tmp_path, text, group="item").group_names == ("x", "y")


def test_hosts_with_different_files_agree_by_listing_items(tmp_path: Path) -> None:
    found = load(tmp_path, "user,item,rating\na,x,1\na,z,2\na,z,3\n", categories={"item": ("z", "y", "x")})
    assert (found.x[:, 1].tolist(), found.sizes) == ([2, 0, 0], (1, 3))


def test_a_table_with_a_label_is_no_file_of_ratings(tmp_path: Path) -> None:
    found = load(tmp_path, label="rating", task="regression")
    assert (found.input_shape, found.sizes) == ((3,), ())
    assert find_ratings(tmp_path / "digits", DataSpec()) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "options", "words"),
    [
        (RATINGS.replace("4.5", "good"), {}, "line 2, column 'rating' is 'good', which is not a number"),
        (RATINGS.replace("4.5", "inf"), {}, "line 2, column 'rating' is inf; give a finite number"),
        (RATINGS.replace("4.5", ""), {}, "line 2, column 'rating' is empty; fill the cell, or set data.missing"),
        (RATINGS.replace("7,10", ",10"), {}, "line 3, column 'userId' is empty"),
        (RATINGS.replace(",4.5", ""), {}, "line 2 has 3 cells where the header has 4"),
        ("user,item\na,x\n", {}, "has no column 'rating'; add it, or set data.negatives if only choices count"),
        ("user,item,rating\n", {}, "no rows to learn from"),
        (RATINGS, {"group": "shop"}, "data.group is 'shop', but .* has no such column"),
        (RATINGS, {"categories": {"movieId": ("10", "20")}}, "'30', which data.categories.movieId does not list"),
        ("a,label\n1,x\n", {"negatives": 4}, "data.negatives is set, but .* has no columns user and item"),
    ],
)
def test_mistakes_are_told_in_a_line(tmp_path: Path, text: str, options: dict[str, object], words: str) -> None:
    with pytest.raises(ConfigError, match=words) as told:
        load(tmp_path, text, **options)
    assert "\n" not in str(told.value)


def test_everybodys_last_choice_is_among_99_others(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    chosen = {user: rng.permutation(300)[: 1 + 3 * user].tolist() for user in range(5)}
    lines = [f"{user},{item},{time}" for user, items in chosen.items() for time, item in enumerate(items)]
    every = {"item": tuple(map(str, range(300)))}
    text = "\n".join(["user,item,timestamp", *rng.permutation(lines)])
    found = load(tmp_path, text, negatives=4, categories=every)
    assert not set(found.train_indices.tolist()) & set(found.test_indices.tolist())
    for user, items in chosen.items():
        test, train = (part[found.x[part, 0] == user] for part in (found.test_indices, found.train_indices))
        last = items[-1:] if user else []  # a user with only one item is not tested
        learned = items[:-1] if user else items
        assert found.x[test][found.y[test] == 1, 1].tolist() == last
        assert sorted(found.x[train][found.y[train] == 1, 1].tolist()) == sorted(learned)
        others = [found.x[part][found.y[part] == 0, 1].tolist() for part in (test, train)]
        assert [len(part) for part in others] == [99 * len(last), 4 * len(learned)]
        assert len({*others[0], *others[1], *items}) == len(others[0]) + len(others[1]) + len(items)


def test_movielens() -> None:
    if not MOVIELENS.is_dir():
        pytest.skip("make ml-100k")
    found = load_dataset(DataSpec(source=str(MOVIELENS)))
    assert (len(found.x), found.sizes, len(found.group_names)) == (100_000, (943, 1682), 943)
    mean = found.y[found.train_indices].mean()
    assert (found.y[found.test_indices] - mean).square().mean().sqrt().item() == pytest.approx(1.13, abs=0.01)
