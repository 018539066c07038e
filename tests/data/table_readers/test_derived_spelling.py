"""An expression reads a column as the whole table spells it."""

from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec


def test_other_columns_show_that_a_point_separates_thousands(tmp_path):
    rows = [f"{1 + row % 9}.250;{row},5;{row % 2}" for row in range(40)]
    (tmp_path / "a.csv").write_text("\n".join(["cost;kg;label", *rows]))
    found = load_dataset(DataSpec(str(tmp_path / "a.csv"), derive={"twice": "2 * cost"}))
    assert dict(zip(found.features, found.x[0].tolist(), strict=True)) == {"cost": 1250, "kg": 0.5, "twice": 2500}
