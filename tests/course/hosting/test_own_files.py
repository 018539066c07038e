"""Hosts that each have a different file, from their command lines to their reports."""

import asyncio
import json
import random
import re
import tomllib
from pathlib import Path
from typing import Any

import pytest

from p2pfl.course.config import course_hash, with_settings
from p2pfl.course.hosting.enrolment import Enrolled
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.stored_settings import with_stored_defaults
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.private_users import FACTORIZATION
from tests.course.hosting.kit import Sites
from tests.end_to_end.process import free_port, places

pytestmark = pytest.mark.slow

DOCS = Path(__file__).parents[3] / "docs"
DATA = {"source": "mine.csv", "label": "diagnosis"}
GOSSIP = {"course": {"name": "dpsgd", "rounds": 2}, "topology": {"family": "ring", "n": 3}, "data": DATA}
STATISTICS = {"course": {"name": "statistics", "server_trains": True}, "topology": {"n": 3}, "data": DATA}


def rows_of(seat: int) -> int:
    return 200 + 20 * seat


def table(seat: int) -> dict[str, list[Any]]:
    draw, rows = random.Random(seat), range(rows_of(seat))
    ranges = {"age": (20, 90), "kg": (50, 110), "pressure": (100, 190)}
    numbers = {name: [round(draw.uniform(*ends), 1) for _ in rows] for name, ends in ranges.items()}
    return numbers | {"diagnosis": [draw.choice(("ill", "well")) for _ in rows]}


def written(file: Path, columns: dict[str, list[Any]]) -> str:
    rows = (columns, *zip(*columns.values(), strict=True))
    file.write_text("".join("\t".join(map(str, row)) + "\n" for row in rows))
    return str(file)


def course_file(folder: Path, tables: dict[str, Any]) -> list[str]:
    (folder / "mine.json").write_text(json.dumps(tables))
    return ["--course", str(folder / "mine.json")]


class Watched(TrainerNode):
    """A host that keeps its prepared course and its report for the test."""

    def _seat_run(self, enrolled: Enrolled) -> Any:
        self.setup, self.seat, self.folder = enrolled.setup, enrolled.kept.mark.seat, enrolled.kept.folder.path
        return super()._seat_run(enrolled)

    @property
    def rows(self) -> Any:
        return self.setup.data_of(self.seat)

    @property
    def report(self) -> dict[str, Any]:
        return json.loads((self.folder / "report.json").read_text())


async def hosted(folder: Path, tables: dict[str, Any], way: str = "hub", data=table, options=None) -> list[Watched]:
    """Run a course. `way`: only the `hub` has the course file, `all` have it, or they are also `listed` together."""
    course, hosts = course_file(folder, tables), []
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(tables["topology"].get("n", 3))]
    async with asyncio.timeout(90), asyncio.TaskGroup() as group:
        for seat, address in enumerate(addresses):
            words = [*places(folder / str(seat)), "--listen", address, "--compute", "inline", "--single-rows"]
            words += ["--data", written(folder / str(seat) / "mine.csv", data(seat)), *(options or {}).get(seat, ())]
            words += course if way != "hub" or seat == 0 else []
            if way == "listed":
                words += ["--peers", *addresses]
            elif seat:
                words += ["--peers", addresses[0]]
            hosts.append(host := Watched(*host_command(words)))
            group.create_task(host.run())
            while not host.node.addresses:
                await host.node.change()
    return hosts


def courses_of_the_manual() -> dict[str, dict[str, Any]]:
    found = {}
    for page in sorted(DOCS.rglob("*.md")):
        blocks = re.findall(r"^```toml\n(.*?)^```", page.read_text(encoding="utf-8"), re.S | re.M)
        for number, block in enumerate(each for each in blocks if "[course]\n" in each):
            tables = tomllib.loads(block)
            if ":" not in tables["course"].get("name", ":"):  # a page with code of its own has a test of its own
                found[f"{page.stem}-{number + 1}"] = tables
    equal = with_settings(found["gossip-1"], {"course.weights": "equal"})
    return found | {"gossip-equal": equal}


def trial(seat: int) -> dict[str, list[Any]]:
    draw = random.Random(-seat - 1)
    values = {"dead": (0, 1), "arm": ("drug", "placebo"), "sex": "fm", "stage": ("II", "III"), "m": (1.6, 1.7, 1.8)}
    values |= {"enrolled": range(10), "last_seen": range(20, 40)}
    return table(seat) | {name: draw.choices(some, k=rows_of(seat)) for name, some in values.items()}


def party(seat: int) -> dict[str, list[Any]]:
    whole = table(0)
    own = {"kg": whole["kg"]} if seat else {"age": whole["age"], "ill": whole["diagnosis"]}
    return {"patient": list(range(rows_of(0))), **own}


MANUAL = courses_of_the_manual()


@pytest.mark.sockets
@pytest.mark.parametrize("name", MANUAL)
async def test_each_course_of_the_manual_uses_all_rows_of_each_host(tmp_path, capsys, name):
    tables = dict(MANUAL[name])
    data = {"cox": trial, "vertical-boost": party}.get(tables["course"]["name"], table)
    topology = {"family": "ring"} if "file" in tables.get("topology", {}) else tables.get("topology", {})
    most = 5 if topology.get("family") == "regular" else 4  # there, each node has four neighbours
    tables["topology"] = topology if topology.get("open") else topology | {"n": min(most, topology.get("n", most))}
    tables["course"] = {
        key: value for key, value in tables["course"].items() if key not in ("endless", "round_seconds")
    }
    if data is not trial:
        tables["course"]["rounds"] = 2
    if data is table:
        tables["data"] = DATA
        tables.pop("partition", None)
    hosts = await hosted(tmp_path, tables, data=data)
    assert sum(host.rows is None for host in hosts) <= 1
    for number, host in enumerate(hosts):
        if host.rows is not None:
            rows = rows_of(0 if data is party else number)
            held_out = 0 if data is trial else len(host.rows.dataset.test_indices)
            assert len(host.rows) + held_out == host.report["rows_used"] == rows
    said = "".join(capsys.readouterr())
    assert data is party or ("common test rows" not in said and "names no partition.scheme" in said)


@pytest.mark.sockets
@pytest.mark.parametrize("tables", [GOSSIP, STATISTICS], ids=["training", "statistics"])
async def test_a_given_scheme_divides_each_file_and_all_hosts_say_so(tmp_path, capsys, tables):
    hosts = await hosted(tmp_path, tables, "all", options={0: ["--partition.scheme", "iid"]})
    said = "".join(capsys.readouterr())
    for number, host in enumerate(hosts):
        assert len(host.rows) <= rows_of(number) / 3 + 1 and f"share is {len(host.rows)} of its rows" in said
        assert host.report["rows_dealt"] == len(host.rows)
    assert said.count("WARNING: partition.scheme is 'iid'") == 2, "those that have not named it"


@pytest.mark.sockets
@pytest.mark.pairings
@pytest.mark.parametrize("way", ["hub", "all", "listed"])
@pytest.mark.parametrize("tables", [GOSSIP, STATISTICS], ids=["training", "statistics"])
async def test_a_host_says_how_its_own_file_is_read(tmp_path, tables, way):
    """The result equals that of hosts whose files are all spelled plainly."""
    odd = 0 if way == "listed" else 1  # the first of a list becomes the hub

    def plain(seat: int) -> dict[str, list[Any]]:
        rows = range(rows_of(seat))
        days = [f"2024-{row % 5 + 1:02}-{row % 12 + 1:02}" for row in rows]
        own = table(seat) | {"dose": [1.25 + row % 16 / 8 for row in rows], "day": days}
        if tables is STATISTICS and seat == odd:  # it counts missing cells, and drops no row
            return {name: [*cells, "" if name == "age" else cells[0]] for name, cells in own.items()}
        return own

    def spelled(seat: int) -> dict[str, list[Any]]:
        own = {name: cells[: rows_of(seat)] for name, cells in plain(seat).items()}
        if seat == odd:
            for name in ("age", "kg", "pressure", "dose"):
                own[name] = [f"{each:.3f}".replace(".", ",") for each in own[name]]
            own["day"] = ["/".join(reversed(each.split("-"))) for each in own["day"]]
            own["ward"] = own["kg"][::-1]
            own = {name: [*cells, -99 if name == "age" else cells[0]] for name, cells in own.items()}
        return own

    words = "--data.decimal , --data.dates day-first --data.missing-values=-99 --data.missing drop --data.drop ward"
    seats = {seat: [] if way == "listed" else ["--seat", str(seat)] for seat in range(3)}
    results = []
    for data, options in ((plain, seats), (spelled, seats | {odd: [*seats[odd], *words.split()]})):
        (folder := tmp_path / data.__name__).mkdir()
        report = (await hosted(folder, tables, way, data, options))[odd].report
        results.append((report["course"], report["rows_used"], report.get("model_hash") or report["statistics"]))
    assert results[0] == results[1]


@pytest.mark.parametrize(
    ("settings", "typed", "scheme"),
    [
        ({}, "", "own"),
        ({"data.source": "images"}, "", "own"),
        ({"partition.holdout": 0.2}, "", "own"),
        ({"data.source": "digits"}, "--data mine.csv", "own"),
        ({"data.source": "digits"}, "", "iid"),
        ({}, "--data ./load.py:rows", "iid"),
        ({"partition.scheme": "iid"}, "", "iid"),
        ({}, "--partition.scheme iid", "iid"),
        ({"partition.concepts": 2}, "", "iid"),
    ],
)
def test_only_files_without_a_named_scheme_are_a_hosts_own(tmp_path, settings, typed, scheme):
    course = course_file(tmp_path, with_settings(GOSSIP, settings))
    assert host_command([*course, "--listen", ":0", *typed.split()])[1].partition.scheme == scheme


def test_the_users_of_own_files_stay_private(tmp_path):
    tables = {"course": {"name": "fedavg", "evaluate": "clients"}, "model": {"name": FACTORIZATION}}
    tables["data"] = {"source": "ratings.csv"}
    named, dealt, (_, config, data) = (
        host_command([*course_file(tmp_path, tables | more), "--listen", ":0"])
        for more in ({"partition": {"scheme": "own"}}, {"partition": {"scheme": "iid"}}, {})
    )
    assert config == named[1] and config.course.private
    assert data.as_in_run(config, dealt[1]) == dealt[1]


def test_a_peer_changes_no_setting_that_a_host_has_given(tmp_path):
    _, theirs, _ = host_command([*course_file(tmp_path, GOSSIP), "--listen", ":0", "--partition.scheme", "iid"])
    course = course_file(tmp_path, with_settings(GOSSIP, {"data.drop": ["name"], "partition.scheme": "own"}))
    _, config, data = host_command([*course, "--peers", "127.0.0.1:1", "--data.drop", "ward"])
    assert data.as_in_run(config, theirs) == config and (config.data.drop, data.drop) == (("name",), ("ward",))


async def test_a_stored_run_keeps_its_reading_with_a_warning(tmp_path):
    words = [*course_file(tmp_path, GOSSIP), "--data", written(tmp_path / "mine.csv", table(0))]
    words += ["--data.missing", "drop", "--data.drop", "kg"]
    sites = Sites(tmp_path, host_command([*words, "--listen", ":0", "--partition.scheme", "iid"])[1])
    async with sites.node("hub") as hub:
        first = await sites.enrol(hub)
    _, config, data = host_command([*words, "--peers", "127.0.0.1:1"])
    assert course_hash(config) != first.kept.mark.course
    async with sites.node("hub") as hub:
        host = sites.enrolment(hub)
        sites.config = with_stored_defaults(host.options, hub.id, config, host.display, (), data)
        again = await sites.enrol(hub, data)
    assert (again.kept.mark.run, again.kept.mark.course) == (first.kept.mark.run, first.kept.mark.course)
    assert again.setup.shards[0].indices.equal(first.setup.shards[0].indices) and not again.export.drop
    assert any(line.startswith("WARNING: partition.scheme is 'iid'") for line in sites.lines["hub"])
