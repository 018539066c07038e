"""Ids, and those of persons, are told by the name and the cells of a column."""

import polars as pl
import pytest

from p2pfl.data.table_readers.ids import is_id, person_column

TWELVE = pl.Series([str(7310500 + row % 12) for row in range(60)])


@pytest.mark.parametrize("name", ["patient_id", "PatientID", "subject#", "USUBJID", "MRN", "id", "record_id", "name"])
def test_persons(name: str) -> None:
    assert person_column({"hospital_id": TWELVE, name: TWELVE}) == name
    assert person_column({name: TWELVE.head(12)}) == "" and is_id(name, TWELVE.head(12))


@pytest.mark.parametrize("name", ["hospital_id", "productId", "visit_id", "Site ID"])
def test_ids_of_groups(name: str) -> None:
    assert is_id(name, TWELVE) and person_column({name: TWELVE}) == ""


@pytest.mark.parametrize(
    ("name", "cells"),
    [
        *((name, TWELVE) for name in ("zip_code", "patient_age", "number_inpatient", "patients", "paid", "uric_acid")),
        ("student", pl.Series(["0", "1"] * 30)),
        ("subject", pl.Series(["maths", "art", "music"] * 20)),
        ("user", TWELVE + ".5"),
    ],
)
def test_no_ids(name: str, cells: pl.Series) -> None:
    assert not is_id(name, cells) and person_column({name: cells}) == ""


def test_the_best_of_several_columns_is_chosen() -> None:
    clerks = pl.Series(["a", "b", "c"] * 20)
    assert person_column({"id": TWELVE, "user_id": clerks, "patient_name": TWELVE, "pat_no": TWELVE}) == "pat_no"
