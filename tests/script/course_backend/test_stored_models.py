"""Every node has the last global model and older ones on disk, which `load_run` reads while the script runs."""

import asyncio
import shutil

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.learn.known_hashes import remember_hash
from p2pfl.peer_protocol.member.older_models import older_models_in
from p2pfl.script.stored.group_model import stored_model
from p2pfl.script.stored.last_model import LAST_MODEL, LastModelFile, last_model_in
from p2pfl.sums.vectors import vector_hash
from tests.script.course_backend.users_nodes import OnUsersNodes, new_group, run_sites

pytestmark = pytest.mark.slow
ROUNDS = 6


def value(folder, **choice):
    return p2pfl.load_run(folder, **choice)["w"][0].item()


def run(topology, folder, look, count=ROUNDS, **settings):
    """Each site adds 1 more than its index in each round. `look` gets the rounds and the model that site 1 has."""

    async def site():
        async with new_group() as group:
            model = {"w": np.zeros(2, np.float32)}
            async for round in group.rounds(model, count):
                if group.index == 1 and not round.number:
                    look(0, 0.0)
                model["w"] += group.index + 1
                await asyncio.sleep(10)
                await round.average()
                if group.index == 1:
                    look(round.number + 1, float(model["w"][0]))
                if count is None and round.number == ROUNDS - 1:
                    await group.finish()

    settings = {"nodes": 3, "topology.family": topology, **settings}
    run_sites(OnUsersNodes(topology) if topology != "hierarchy" else topology, site, settings, folder)


@pytest.mark.parametrize(
    ("topology", "count"),
    [("star", None), ("peers", None), *((each, 6) for each in ("star", "ring"))],
)
def test_a_site_has_the_model_that_its_script_has_and_older_ones(topology, count, tmp_path, caplog):
    site = tmp_path / "site-1" / "state"
    seen = {}

    def look(rounds, model):
        seen[rounds] = model
        if count is None and not rounds:
            with pytest.raises(p2pfl.NoModelYet):
                value(site)
        else:
            assert value(site) == model
        assert value(site, round=rounds, loop=1) == model

    run(topology, tmp_path, look, count, unmasked=topology == "ring")
    assert ("unfinished" in caplog.text) == (count is not None)
    for folder in [site, *tmp_path.glob("server/state")]:
        assert {0, 4, 5} <= {each.rounds for each in stored_model(folder).older} <= {0, 3, 4, 5}
        assert all(value(folder, round=rounds) == seen[rounds] for rounds in (0, 4, 5, 6))
        with pytest.raises(p2pfl.ConfigError, match="4, 5 and 6"):
            value(folder, round=2)
    assert main(["export", str(site), "--round", "4"]) == 0


def test_the_model_of_an_edge_is_not_global(tmp_path):
    def look(rounds, model):
        assert value(tmp_path / "site-1" / "state") == 2.5 * (rounds - rounds % 2)

    run("hierarchy", tmp_path, look, 4, **{"nodes": 4, "course.edge_rounds": 2, "unmasked": True})
    for node in ("site-1", "server"):
        assert [value(tmp_path / node / "state", round=rounds) for rounds in (0, 2, 4)] == [0, 5, 10]


def test_a_folder_without_a_model_differs_from_a_damaged_one(tmp_path):
    def look(rounds, model):
        if rounds == 2:
            shutil.copytree(tmp_path / "site-1" / "state", tmp_path / "copy")

    def error_of(folder):
        with pytest.raises(p2pfl.ConfigError) as raised:
            value(folder)
        return raised.type

    new = tmp_path / "new"
    assert error_of(new) is p2pfl.NoModelYet
    p2pfl.Node(folder=new)
    assert error_of(new) is p2pfl.NoModelYet
    run("star", tmp_path, look, 3, unmasked=True)
    with pytest.raises(p2pfl.NoModelYet, match=r"name .*site-1.state$"):
        value(tmp_path / "site-1")
    home = tmp_path / "copy" / "courses" / "_"
    assert error_of(home.with_name("second")) is p2pfl.NoModelYet
    (home / LAST_MODEL).unlink()
    assert error_of(tmp_path / "copy") is p2pfl.ConfigError
    (home / LAST_MODEL).write_bytes(b"torn")
    assert error_of(tmp_path / "copy") is p2pfl.ConfigError
    assert value(tmp_path / "copy", round=1) == 2
    shutil.rmtree(home / "course")
    assert error_of(tmp_path / "copy") is p2pfl.ConfigError


async def test_a_model_that_its_masked_sum_has_hashed_is_not_hashed_again(tmp_path, monkeypatch):
    params = np.arange(4, dtype=np.float32)
    received = params.data
    remember_hash(received, vector_hash(params))
    monkeypatch.delattr("p2pfl.script.stored.last_model.vector_hash")
    await LastModelFile(tmp_path, 1).keep(1, params)
    [kept] = older_models_in(tmp_path)
    assert kept.digest == vector_hash(kept.content())


async def test_rounds_that_a_server_makes_again_replace_their_models(tmp_path):
    file = LastModelFile(tmp_path, 1)
    for rounds, number in ((0, 0), (1, 1), (2, 2), (3, 3), (2, 7)):
        await file.keep(rounds, np.full(2, number, np.float32))
    assert [(each.rounds, each.content()[0]) for each in older_models_in(tmp_path)] == [(0, 0), (1, 1), (2, 7)]
    assert last_model_in(tmp_path).rounds == 2
