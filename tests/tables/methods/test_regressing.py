"""`glm`, `cox` and `kaplan-meier` give the same bytes on hosts, among peers, after a crash and on another CPU."""

import asyncio
import os
import subprocess
import sys
from contextlib import AsyncExitStack
from functools import cache

import msgspec
import numpy as np
import pytest

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.node.events import RoundStarted
from p2pfl.privacy.policy import Policy
from p2pfl.tables.regression.estimates import CoxResult
from tests.course.hosting.kit import Sites
from tests.tables.methods.regressions import SURVIVAL, dealt, gbsg2, setup_of
from tests.tables.sums.test_engine import crashing

pytestmark = pytest.mark.slow
COURSES = {
    "glm": {"name": "glm", "errors": "robust", "site_intercepts": True},
    "cox": {"name": "cox", "baseline": "common", "min_rows": 40},
    "kaplan-meier": {"name": "kaplan-meier", "by": "horTh", "step": 30.0},
}


def frames():
    return dealt(gbsg2()[["cens", "time", "horTh", "pnodes"]], 3)


@cache
def expected(name):
    return simulate(setup_of(frames=frames(), data=SURVIVAL, **COURSES[name])).result.encode()


@pytest.mark.parametrize("name", COURSES)
def test_peers_of_which_one_is_killed_get_the_bytes_of_a_server(name):
    setup = setup_of(frames=frames(), data=SURVIVAL, topology="full", **COURSES[name])
    results, _ = crashing(setup, 1, (RoundStarted, 2), lambda at, journal: setup.roles(at, Inline(), journal=journal))
    assert set(results) == {expected(name)}


def course_of(folder, settings):
    """A course with a file for each site."""
    for seat, frame in enumerate(frames(), 1):
        frame.to_csv(folder / f"{seat}.csv", index=False)
    tables = {"course": settings, "topology": {"n": 4}, "partition": {"scheme": "own"}}
    return from_mapping(tables | {"data": SURVIVAL | {"source": str(folder / "{seat}.csv")}})


async def on_hosts(folder, config, **options):
    async def play(node, enrolling):
        enrolled = await enrolling
        (role,) = enrolled.setup.roles(
            enrolled.kept.mark.seat, Inline(), journal=enrolled.kept.journal, floors=policy.floors
        )
        node.add(role)
        node.dispatch.expecting = False
        await node.run()
        return role.result

    sites, policy = Sites(folder, config), Policy(**options)
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        hub = await stack.enter_async_context(sites.node("hub"))
        tasks = [group.create_task(play(hub, await sites.found(hub)))]
        for seat in (1, 2, 3):
            node = await stack.enter_async_context(sites.node(f"site{seat}"))
            enrolling = sites.enrol(node, str(folder / f"{seat}.csv"), seat=seat, **options)
            tasks.append(group.create_task(play(node, enrolling)))
    return {task.result() for task in tasks}


@pytest.fixture(params=COURSES)
def simulated(request, tmp_path):
    config = course_of(tmp_path, COURSES[request.param])
    return config, simulate(prepare(config)).result.encode()


async def test_hosts_get_the_bytes_of_the_simulation(tmp_path, simulated):
    assert await on_hosts(tmp_path, simulated[0], site_statistics=True, single_rows=True) == {simulated[1]}


@pytest.mark.parametrize(("options", "limit"), [({"single_rows": True}, 10), ({"min_rows": 1}, 1)])
async def test_exact_times_need_the_consent_of_the_hosts(tmp_path, options, limit):
    config = course_of(tmp_path, {"name": "cox", "baseline": "common", "min_rows": 0, "step": 30.0})
    (result,) = (msgspec.json.decode(each, type=CoxResult) for each in await on_hosts(tmp_path, config, **options))
    assert (max(1, result.design.min_rows), any("merged" in note for note in result.notes)) == (limit, limit > 1)


def test_the_bytes_do_not_depend_on_the_code_that_numpy_and_blas_choose_for_the_cpu():
    program = f"import {__name__} as own; print(b''.join(map(own.expected, own.COURSES)).hex())"
    features = np.show_config("dicts")["SIMD Extensions"].get("found", ())
    plain = {"NPY_DISABLE_CPU_FEATURES": " ".join(features), "OPENBLAS_CORETYPE": "Nehalem"}
    plain["GLIBC_TUNABLES"] = "glibc.cpu.hwcaps=-AVX2,-FMA"
    done = subprocess.run([sys.executable, "-c", program], env=os.environ | plain, capture_output=True, check=True)
    assert bytes.fromhex(done.stdout.decode()) == b"".join(map(expected, COURSES))
