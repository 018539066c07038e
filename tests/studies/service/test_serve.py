"""`p2pfl serve` as real processes."""

import json
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest

from p2pfl.course.config import course_text, from_mapping
from p2pfl.course.run_files import SITE_STATE
from p2pfl.errors import ConfigError
from p2pfl.studies.sites.control import SiteClient
from tests.course.test_without_torch import COMMAND as WITHOUT_TORCH
from tests.course.test_without_torch import python
from tests.end_to_end.process import free_port
from tests.studies.kit import GLM, SERVICE, SITES, Processes, patients, usual_frames
from tests.studies.service.test_service import TABLE_ONE, assert_pooled_fit

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]


@pytest.mark.smoke
def test_three_sites_answer_an_analyst_and_survive_kills(tmp_path: Path) -> None:
    (home := tmp_path / ("longer than the address of a socket " * 3)).mkdir()
    with Processes(home) as sites:
        anna = sites["anna"]
        for seed in range(10):
            assert_pooled_fit(anna.result(anna.wait(anna.submit(GLM | {"seed": seed}, "heart"), 60).id))
        assert stat.S_IMODE((home / "north" / SITE_STATE).stat().st_mode) == 0o700
        (home / "anna" / "glm.toml").write_text(course_text(from_mapping(GLM)))
        python(home / "anna", WITHOUT_TORCH, "submit", "glm.toml", "--data", "heart")
        for process in sites.running.values():
            assert not [each for each in psutil.Process(process.pid).memory_maps() if "libtorch" in each.path]
        held = anna.submit(TABLE_ONE, "heart")
        sites.until(lambda: sites["north"].job(held).needs_approval and sites["south"].job(held).needs_approval)
        sites["north"].approve(held)
        cut = anna.submit(GLM | {"seed": 10}, "heart")
        sites.until(lambda: sites["east"].job(cut).state != "waiting")
        for name in ("east", "north"):
            sites.kill(name)
        sites.arguments["north"] = []  # its folder has the invitation and the data
        for name in ("east", "north"):
            sites.start(name)
        sites["south"].approve(held)
        assert_pooled_fit(anna.result(anna.wait(cut, 90).id))
        assert json.loads(anna.result(anna.wait(held, 90).id))["rows"] == [600]
    assert not [name for name in sites if "Traceback" in (home / name / "log.txt").read_text()]


@pytest.mark.preloaded(*SERVICE)
def test_a_new_founder_admits_a_member(tmp_path: Path) -> None:
    with Processes(tmp_path, dict.fromkeys(list(usual_frames())[:3])) as sites:

        def restart(name: str, line: str, *options: str) -> None:
            sites.kill(name)
            (tmp_path / name / "site.toml").write_text(line)
            sites.arguments[name] += options
            sites.start(name)

        def known(name: str) -> dict[str, dict[str, object]]:
            return dict(json.loads((tmp_path / name / SITE_STATE / "members.json").read_bytes()))

        north = next(view.id for view in sites["north"].sites() if view.is_own)
        restart("east", 'managers = ["north", "south"]')
        restart("north", 'founder = "north"', "--listen", address := f"127.0.0.1:{free_port()}")
        sites.until(lambda: known("north")["managers"] and known("south")["managers"])
        sites.kill("east")
        restart("south", 'founder = "north"', "--peers", address)  # a loopback address is not taken from a relayed peer
        sites.until(lambda: str(known("north")["founder"]) == str(known("south")["founder"]) == north)
        sites.add("ben", None, sites.command("north", "invite", "--name", "ben"))
        sites.until(lambda: {v.name for v in sites["ben"].sites() if v.is_online} == {"ben", "north", "south"})


@pytest.mark.preloaded(*SERVICE)
def test_a_new_federation_outlives_its_founder(tmp_path: Path) -> None:
    def online(name: str) -> set[str]:
        return {view.name for view in sites[name].sites() if view.is_online}

    def known(name: str) -> dict[str, Any]:
        return dict(json.loads((tmp_path / name / SITE_STATE / "members.json").read_bytes()))

    with Processes(tmp_path, {"hub": patients(3), **{name: usual_frames()[name] for name in SITES}}) as sites:
        sites.until(lambda: all(len(known(name)["voters"]) == 4 for name in SITES))
        sites.until(lambda: all(sum(map(bool, known(name)["addresses"].values())) == 3 for name in SITES))
        for name in ("hub", *SITES):
            sites.kill(name)
        for name in SITES:
            file = tmp_path / name / "site.toml"
            file.write_text(f'founder = "north"\n{file.read_text()}')
            sites.start(name)
        sites.until(lambda: all(known(name)["adopted"] and online(name) == {*SITES} for name in SITES))
        assert "out too" not in sites.command("north", "remove", "hub")
        sites.until(lambda: all(len(sites[name].sites()) == 3 for name in SITES))
        assert_pooled_fit(sites["south"].result(sites["south"].wait(sites["south"].submit(GLM, "heart"), 90).id))
        sites.add("ben", patients(4), sites.command("north", "invite", "--name", "ben"))
        sites.until(lambda: online("ben") == {"ben", *SITES})
        sites.command("north", "remove", "ben")
        assert sites.running.pop("ben").wait(60) != 0
        sites.until(lambda: online("south") == {*SITES})
    assert not [name for name in sites if "Traceback" in (tmp_path / name / "log.txt").read_text()]


def test_without_a_service_the_client_names_the_command(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="p2pfl serve"):
        SiteClient(tmp_path).jobs()


@pytest.mark.preloaded(*SERVICE)
def test_sites_without_any_port_meet_at_a_relay(tmp_path: Path) -> None:
    sites, address = Processes(tmp_path), f"127.0.0.1:{free_port()}"
    try:
        sites.add("east", sites.frames["east"], "--dial-only", "--relay", address)
        sites.until(sites["east"].sites)
        line = ["-m", "p2pfl", "relay", sites.command("east", "key", "--for-relay"), "--listen", address]
        sites.running["relay"] = subprocess.Popen([sys.executable, *line])
        for name in ("north", "south"):
            sites.add(name, sites.frames[name], sites.command("east", "invite", "--name", name))
        south = sites["south"]
        sites.until(lambda: len(south.sites()) == 3)
        assert_pooled_fit(south.result(south.wait(south.submit(GLM, "heart"), 60).id))
    finally:
        sites.__exit__()
