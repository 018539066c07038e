"""Three hosts train a vertical model, and predict with it together."""

import csv
import math
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest.mock import Mock

import orjson
import pytest

from p2pfl import Reveals
from p2pfl.course.hosting.joint_prediction import _as_in_training
from p2pfl.course.hosting.node_process.network_access import HUB_IDENTITY, HUB_KEY, accept, new_invitation
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.runs.run_folder import RunMark
from p2pfl.course.status.sent import read_sent
from p2pfl.crypto.identity import Identity
from tests.end_to_end.process import Forked, Running, free_port, node, places
from tests.sweeps import full

pytestmark = pytest.mark.slow

COURSE = """
course = {ALGORITHM, rounds = 2, key_bits = 256, insecure_keys = true}
topology = {n = 3}
data = {source = "SOURCE", label = "ill", group = "id", standardise = true}
partition = {scheme = "columns"}
"""


def tables(folder: Path, *, trees: bool) -> None:
    """A table for each party, with an id and a column of its own. The first has the labels.

    `trees`: with a third class, in which the cells of seat 1 are empty.
    """
    rng = Random(0)
    for seat in range(3):
        rows = [[f"p{row}", rng.gauss(row % 7, 1), "yes" if row % 7 > 3 else "no"] for row in range(60)]
        for row in rows[2::5] if trees else ():
            row[1:] = "" if seat == 1 else row[1], "unknown"
        rng.shuffle(rows)
        with (folder / f"t{seat}.csv").open("w", newline="") as file:
            csv.writer(file).writerows(row[: 2 + (seat == 0)] for row in (["id", f"c{seat}", "ill"], *rows))


def predicted(file: Path) -> dict[str, str]:
    with file.open() as lines:
        return {row["id"]: row["probability yes"] for row in csv.DictReader(lines)}


@pytest.mark.sockets
@pytest.mark.parametrize(
    "algorithm",
    [
        'name = "vertical-logistic", rows_per_column = 0',
        'name = "vertical-logistic", rows_per_column = 0, columns_per_score = 0',
        'name = "vertical-boost", min_rows = 3, send = "bins"',
        full('name = "vertical-forest", min_rows = 3'),
    ],
)
async def test_parties_on_hosts_predict_what_the_simulation_does(tmp_path: Path, algorithm: str) -> None:
    tables(tmp_path, trees="logistic" not in algorithm)
    course, address = tmp_path / "course.toml", f"127.0.0.1:{free_port()}"
    course.write_text(COURSE.replace("ALGORITHM", algorithm).replace("SOURCE", str(tmp_path / "t{seat}.csv")))
    async with AsyncExitStack() as held:
        allowed = ("--min-rows", "1", "--single-rows") if "min_rows" in algorithm else ()
        first = ("--course", str(course), "--listen", address, *allowed)
        parties = [await held.enter_async_context(node(tmp_path / "0", *first))]
        for seat in ("1", "2"):
            joining = ("--peers", address, "--seat", seat, "--data.source", str(tmp_path / f"t{seat}.csv"))
            parties.append(await held.enter_async_context(node(tmp_path / seat, *joining, *allowed)))
        assert [await party.end() for party in parties] == [0, 0, 0], parties[0].stderr
    with (tmp_path / "t0.csv").open() as lines:
        (tmp_path / "new0.csv").write_text(f"{lines.read()}stranger,0.5,no\n")
    started = []
    for seat in range(3):
        more = ("--to", str(tmp_path / "hosts.csv"), "--listen", address) if seat == 0 else ()
        identity = places(tmp_path / str(seat))[:2]
        run, data = tmp_path / str(seat) / "runs" / "run", tmp_path / (f"t{seat}.csv" if seat else "new0.csv")
        command = ("predict", str(run), str(data), *more, *identity, *allowed, "--json")
        started.append(Running(await Forked.born(*command)))
    assert [await party.end() for party in started] == [0, 0, 0], [party.stderr for party in started]
    sent = [item.what for item in read_sent(tmp_path / "1" / "runs" / "run")]
    assert [*dict.fromkeys(sent)][:2] == [Reveals.ROW_VALUES.value, Reveals.IDS.value], "the prediction is recorded too"
    assert (Reveals.ROW_BINS.value in sent) == ("bins" in algorithm)
    simulation = Running(await Forked.born("simulate", str(course), "--runs", str(tmp_path), "--run", "all", "--json"))
    assert await simulation.end() == 0
    runs = ("all", "0/runs/run", "1/runs/run")
    reports = (orjson.loads((tmp_path / run / "report.json").read_bytes()) for run in runs)
    simulated, active, passive = (each.get("importance") for each in reports)
    assert simulated == active and passive is None and (active is None) == ("logistic" in algorithm)
    new = (str(tmp_path / "all"), str(tmp_path / "t{seat}.csv"), "--to", str(tmp_path / "simulated.csv"))
    assert await Running(await Forked.born("predict", *new)).end() == 0
    found = predicted(tmp_path / "hosts.csv")
    is_noisy = "logistic" in algorithm and "columns_per_score" not in algorithm
    assert found.pop("stranger") == "" and "'stranger' is not in all tables" in str(started[0].stderr)
    assert (found == predicted(tmp_path / "simulated.csv")) != is_noisy
    assert len(found) == 60
    if is_noisy:  # the scores have the noise of the training, so they give its losses
        last = orjson.loads((tmp_path / "0/runs/run/report.json").read_bytes())["metrics"]
        chances = [float(each) if int(name[1:]) % 7 > 3 else 1 - float(each) for name, each in found.items()]
        assert -sum(map(math.log, chances)) == pytest.approx(48 * last["train_loss"] + 12 * last["loss"], rel=1e-4)


def test_a_hub_and_its_guest_find_the_keys_of_their_training(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    invitation, guest = new_invitation("127.0.0.1:7700"), Path(".p2pfl/identity-2.key")
    Identity.load_or_create(Path(".p2pfl/identity.key"))
    found = _as_in_training(ProcessOptions(), RunMark("run", "course", invitation.hub, 0))
    assert (found.identity, found.network_key) == (HUB_IDENTITY, HUB_KEY) and found.listen
    joined = accept(invitation)
    mark = RunMark("run", "course", Identity.load_or_create(guest).peer_id, 1, grant=Mock(registrar=invitation.hub))
    found = _as_in_training(ProcessOptions(), mark)
    assert (found.identity, found.network_key, found.peers) == (guest, joined["network_key"], joined["peers"])
    assert _as_in_training(ProcessOptions(), replace(mark, grant=Mock(registrar="another hub"))).network_key is None
