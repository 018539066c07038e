"""A damaged or missing file of a group's folder is named, with a cure that works."""

import asyncio
import shutil

import pytest

from p2pfl import ConfigError, run_virtual
from p2pfl.errors import JournalError, RemoteProtocolError
from p2pfl.peer_protocol.calls.results import GroupState
from p2pfl.script.stored.group_model import stored_model
from tests.peer_protocol.folders import counting, finished, round_of
from tests.peer_protocol.members import Hosts
from tests.sweeps import full

pytestmark = pytest.mark.slow
each_harm = pytest.mark.parametrize("harm", ["delete", "flip", full("cut")])


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return run_virtual(finished(tmp_path_factory.mktemp("run"), 2, masked=True))


@pytest.fixture
def hosts(original, tmp_path):
    hosts = Hosts(3, shutil.copytree(original.folder, tmp_path / "run"))
    hosts.identities = original.identities
    return hosts


def damage(hosts, pattern, harm):
    """Harm some files of host 1, and return its folder. A byte turns in each half, since a promise is there twice."""
    paths = [*hosts.folder.glob(f"1/{pattern}")]
    assert paths
    for path in paths:
        content = bytearray(path.read_bytes())
        path.unlink()
        if harm == "flip":
            content[len(content) // 4] ^= 1
            content[len(content) * 3 // 4] ^= 1
            path.write_bytes(content)
        elif harm == "cut":
            path.write_bytes(content[: len(content) // 3])
    return hosts.folder / "1"


@each_harm
@pytest.mark.parametrize("name", ["seat", "vote", "secagg"])
async def test_a_lost_promise_stops_the_member_until_it_joins_as_a_new_one(name, harm, hosts):
    folder = damage(hosts, f"kept-{name}.*", harm)
    if name != "vote":
        assert round_of(stored_model(folder).tensors["w"]) == 2
    else:
        with pytest.raises(ConfigError, match=rf"kept-{name}\.safetensors.*another host") as error:
            stored_model(folder)
        assert "delete" not in str(error.value)
    with pytest.raises(JournalError, match=rf"kept-{name}\.safetensors.*delete kept-\* in {folder}"):
        async with asyncio.timeout(100):
            await hosts.start(1, counting(3))
    damage(hosts, "kept-*", "delete")
    assert await hosts.run(counting(3)) == [3] * 3


@pytest.mark.smoke
@each_harm
async def test_a_lone_member_says_that_its_state_is_lost_and_gets_it_from_one_other(harm, hosts, caplog):
    folder = damage(hosts, "kept-held-*", harm)
    with pytest.raises(ConfigError, match=r"kept-held-.*another host"):
        stored_model(folder)
    hosts.start(1, counting(2))
    await asyncio.sleep(20)
    assert "kept-held-" in caplog.text and "once another host is started" in caplog.text
    assert harm == "delete" or "kept-held-0.safetensors" in caplog.text
    assert "lost the last state" in str(hosts.nodes[1].waits())
    hosts.start(2, counting(2))
    assert await hosts.outcomes() == [2, 2]
    assert round_of(stored_model(folder).tensors["w"]) == 2


@pytest.mark.smoke
async def test_a_state_that_cannot_be_decoded_is_an_error(hosts, monkeypatch):
    def refuse(state):
        raise RemoteProtocolError("a later format")

    monkeypatch.setattr(GroupState, "of", refuse)
    with pytest.raises(ConfigError, match=r"kept-held.*release"):
        stored_model(hosts.folder / "1")
    with pytest.raises(JournalError, match=r"kept-held.*release"):
        async with asyncio.timeout(100):
            await hosts.start(1, counting(2))


@pytest.mark.parametrize("name", ["vote", "secagg.twin", "left", "own-pace", "outlier-scale", "voter-chain"])
async def test_a_file_that_a_member_can_do_without_is_named(name, hosts, caplog):
    folder = damage(hosts, f"kept-{name}.safetensors", "flip")
    assert round_of(stored_model(folder).tensors["w"]) == 2
    assert await hosts.run(counting(3)) == [3] * 3
    assert caplog.text.count(f"in {folder}, kept-{name}.safetensors") == 1


@pytest.mark.smoke
@pytest.mark.parametrize("harm", ["flip", "cut"])
def test_a_damaged_older_model_is_named_and_the_others_stay(harm, hosts):
    folder = damage(hosts, "older-model-1-000001-*", harm)
    with pytest.raises(ConfigError, match=r"older-model-1-000001.*another round"):
        stored_model(folder, 1)
    assert round_of(stored_model(folder, 0).tensors["w"]) == 0


async def test_the_lock_file_may_be_deleted(hosts):
    assert round_of(stored_model(damage(hosts, "group.lock", "delete")).tensors["w"]) == 2
    assert await hosts.run(counting(3)) == [3] * 3
