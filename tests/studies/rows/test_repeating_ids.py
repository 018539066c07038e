"""A standing site and a rehearsed study are told of a column that looks like a repeating id."""

import polars as pl
import pytest

import p2pfl
from tests.studies.kit import in_memory, patients

pytestmark = pytest.mark.slow
NOTE = "'patient_id' seems to name persons with several rows"
VISITS = patients(0).with_columns(patient_id=pl.int_range(200) % 50)


@pytest.mark.smoke
async def test_a_site_is_told_until_it_names_the_person(tmp_path):
    async with in_memory(tmp_path, {"north": VISITS}) as sites:
        assert NOTE in " ".join(sites["north"].data["heart"].notes)
        await sites.configure("north", policy='person = "patient_id"')
        assert NOTE not in " ".join(sites["north"].data["heart"].notes)


def test_a_rehearsal_is_told(caplog):
    p2pfl.study(data=[VISITS] * 2).glm("ill ~ age")
    assert NOTE in caplog.text
