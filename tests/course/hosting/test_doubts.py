"""A host stops at a doubtful column, and goes on with the line that it has named."""

import pytest

from p2pfl.errors import ConfigError, CourseError
from tests.course.hosting.test_own_files import hosted, table

pytestmark = pytest.mark.slow


def course(name):
    settings = {"name": name, "server_trains": True} | ({"rounds": 1} if name == "fedavg" else {})
    return {"course": settings, "topology": {"n": 3}, "data": {"source": "mine.csv", "label": "diagnosis"}}


def coded(columns):
    return {"kg": [-99] * 20 + columns["kg"][20:]}


FAULTS = {
    "kg=-99": coded,
    "kg=total": lambda columns: {"kg": [1] * 20 + [0] * (len(columns["kg"]) - 21) + [20]},
    "kg=scale": lambda columns: {"kg": [each / 100 for each in columns["kg"]]},
    "patient_id=repeats": lambda columns: {"patient_id": [at % 50 for at in range(len(columns["kg"]))]},
}


def with_fault(fault):
    return lambda seat: table(seat) | (fault(table(seat)) if seat == 2 else {})


@pytest.mark.parametrize("name", ["glm", "fedavg"])
@pytest.mark.parametrize("line", FAULTS)
async def test_a_host_stops_until_it_has_the_line(tmp_path, capsys, name, line):
    with pytest.raises(ExceptionGroup) as caught:
        await hosted(tmp_path, course(name), data=with_fault(FAULTS[line]))
    assert caught.group_contains((ConfigError, CourseError), match=f"--real '{line}'")
    capsys.readouterr()
    hosts = await hosted(tmp_path, course(name), data=with_fault(FAULTS[line]), options={2: ["--real", line]})
    assert hosts[0].report
    assert "; if it" not in "".join(capsys.readouterr())


@pytest.mark.parametrize("name", ["glm", "fedavg"])
async def test_grams_at_one_host_are_not_blamed_on_the_two_with_kilograms(tmp_path, name):
    grams = with_fault(lambda columns: {"kg": [each * 1000 for each in columns["kg"]]})
    names = {seat: ["--name", site] for seat, site in enumerate(["north", "south", "west"])}
    with pytest.raises(ExceptionGroup) as caught:
        await hosted(tmp_path, course(name), data=grams, options=names)
    blamed = "west differs from all other sites: " if name == "glm" else "^"
    assert caught.group_contains((ConfigError, CourseError), match=f"{blamed}column 'kg' .* the units of all sites")
    names[0] += ["--fresh"]
    names[2] += ["--column", "kg:=kg / 1000"]
    assert all(host.report for host in await hosted(tmp_path, course(name), data=grams, options=names))


async def test_a_code_becomes_missing(tmp_path):
    hosts = await hosted(tmp_path, course("glm"), data=with_fault(coded), options={2: ["--data.missing-values=-99"]})
    assert (hosts[2].setup.tables[hosts[2].seat].numbers("kg") > 0).sum() == len(table(2)["kg"]) - 20
