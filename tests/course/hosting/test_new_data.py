"""A site of an endless course reads its data again when they change."""

import asyncio
from contextlib import asynccontextmanager
from pathlib import Path

import numpy as np
import pytest

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.hosting.new_data import NewData
from p2pfl.errors import ConfigError
from tests.course.hosting.kit import Sites, course, patients

pytestmark = pytest.mark.slow
ROWS = [50]


def examples():
    draw = np.random.default_rng(0)
    return draw.normal(size=(ROWS[0], 2)).astype("float32"), np.arange(ROWS[0]) % 2


@asynccontextmanager
async def site(tmp_path, source=""):
    """The hub's learner, which exists before any change, and the lines that the hub prints."""
    source = source or patients(tmp_path / "hub.csv", 100)
    tables = {"course": {"endless": True, "server_trains": True}, "topology": {"n": 2}}
    sites = Sites(tmp_path, course(source, **tables, data={"prepare": "alone"}))
    async with sites.node("hub") as node:
        enrolment = sites.enrolment(node, min_rows=10)
        enrolled = await enrolment.enrol()
        try:
            async with NewData(enrolled.setup, 0, enrolment.site, enrolment.policy, kept=enrolled.kept).watched():
                await asyncio.sleep(1)
                sites.lines["hub"].clear()
                yield enrolled.setup.learner(0, Inline()), sites.lines["hub"]
        finally:
            enrolled.close()


def about(rows):
    """Only new rows are drawn for the test, so its share varies."""
    return pytest.approx(rows, abs=5)


async def trained_rows(learner):
    await asyncio.sleep(70)
    rows = (await learner.fit(learner.model.initial, 0)).num_examples
    assert rows == len(learner.at(0).shard)
    return rows


async def test_new_rows_get_the_agreed_scale(tmp_path):
    async with site(tmp_path) as (learner, lines):
        assert (await trained_rows(learner), lines) == (80, [])
        with (tmp_path / "hub.csv").open("a") as file:
            file.write("1000,120,ill\n" * 50)
        assert await trained_rows(learner) == about(120)
    before, after = learner.shard.dataset, learner.at(1).shard.dataset
    assert before.scaling is not None
    assert after.x[:100].equal(before.x)
    assert after.x[-1, 0].item() == pytest.approx((1000 - before.scaling.means[0]) / before.scaling.divisors[0])


async def test_no_training_row_of_any_earlier_data_becomes_a_test_row(tmp_path):
    def rows(shard):
        return {tuple(row) for row in shard.dataset.x[shard.indices].tolist()}

    async with site(tmp_path) as (learner, _):
        trained = rows(learner.shard)
        for age in (200, 300):
            header, *former = (tmp_path / "hub.csv").read_text().splitlines(keepends=True)
            added = [f"{age + row},120,ill\n" for row in range(50)]
            (tmp_path / "hub.csv").write_text("".join([header, *added, *former]))
            await trained_rows(learner)
            assert len(learner.at(1).shard) > len(trained)
            assert not trained & rows(learner.at(1).test)
            trained |= rows(learner.at(1).shard)


@pytest.mark.parametrize(
    "spoil",
    [
        lambda file: file.write_text(file.read_text() + "55,120,ill\n44,1"),
        lambda file: file.write_text("weight,diagnosis\n" + "70,ill\n80,well\n" * 50),
        lambda file: file.write_text(file.read_text() + "55,120,unheard of\n" * 20),
        lambda file: file.write_bytes(b"\0\xff\n"),
        lambda file: file.unlink(missing_ok=True),
        lambda file: patients(file, 8),
    ],
    ids=["half-written", "other columns", "other class", "binary", "deleted", "against the policy"],
)
async def test_bad_data_leave_the_former_ones_with_one_warning(tmp_path, spoil):
    async with site(tmp_path) as (learner, lines):
        for _ in range(2):
            spoil(tmp_path / "hub.csv")
            assert await trained_rows(learner) == 80
        assert [line.split()[0] for line in lines] == ["WARNING:"]
        patients(tmp_path / "hub.csv", 200, pressure=[str(100 + row / 2) for row in range(200)])  # no equal rows
        assert await trained_rows(learner) == about(160)


@pytest.mark.smoke
async def test_a_file_is_not_read_while_it_grows(tmp_path):
    async with site(tmp_path) as (learner, lines):
        for row in range(10):
            with Path(tmp_path / "hub.csv").open("a") as file:  # noqa: ASYNC230 - a small file
                file.write(f"55,120.{row + 1}1,ill\n")
            await asyncio.sleep(3)
        assert not lines
        assert (await trained_rows(learner), len(lines)) == (about(88), 1)


@pytest.mark.smoke
async def test_a_function_is_called_again(tmp_path, monkeypatch):
    async with site(tmp_path, f"{__name__}:examples") as (learner, lines):
        assert (await trained_rows(learner), lines) == (40, [])
        monkeypatch.setitem(globals(), "ROWS", [100])
        assert await trained_rows(learner) == about(80)


async def test_a_program_gives_new_examples_from_memory():
    x, y = examples()
    setup = prepare(course(course={"endless": True}, data={"subsample": 1.0}, topology={"n": 3}), 1, data=(x, y))
    learner = setup.learner(1, Inline())
    setup.renew(1, (np.vstack([x, -x]), np.tile(y, 2)))
    assert await trained_rows(learner) == 40
    with pytest.raises(ConfigError):
        setup.renew(1, (np.tile(x, 2), y))
    assert await trained_rows(learner) == 40
