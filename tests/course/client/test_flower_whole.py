"""Whole Flower apps: the grid, the command `p2pfl flower`, and what a site accepts of a hub."""

import asyncio
import json
import os
import sys
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np
import pytest

from p2pfl.cli.main import main
from p2pfl.compute.daemons import Daemons
from p2pfl.course.client.flower.course import AppCourse, app_breaches
from p2pfl.course.client.flower.project import FlowerProject, arguments_of
from p2pfl.course.client.flower.roles import AppClient, AppServer, Deliver, Delivered, Handled, as_bytes, as_tensors
from p2pfl.course.hosting.joining.offers import CourseServer, CourseText, fetch_offer
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.status.stored import saved_status
from p2pfl.errors import ConfigError, LinkError, RemoteError, RemoteProtocolError
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.journal.json_lines import rows_of
from p2pfl.learn.seeded import seed_generators
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.credentials.invitation import Invitation
from p2pfl.node.node import Node
from p2pfl.privacy.gate import stored_words
from p2pfl.privacy.policy import Policy
from p2pfl.sim.register import Register
from p2pfl.wire.reveals import Reveals
from tests.end_to_end.process import Running

pytestmark = pytest.mark.filterwarnings("ignore:'click:DeprecationWarning")  # by packages that flwr imports

SUMS = (Path(__file__).with_name("flower_apps") / "sums.py").read_text()
PROJECT = """
[project]
name = "sums"
version = "1.0"
[tool.flwr.app.components]
serverapp = "{package}.app:server"
clientapp = "{package}.app:client"
[tool.flwr.app.config]
num-server-rounds = 3
step = 1.0
fails = "nobody"
data.shuffled = false
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Writes an app into the working folder. Its package has a name that no other test has."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(os, "environ", os.environ.copy())
    package = f"app_{abs(hash(tmp_path))}"

    def write(source: str = SUMS) -> str:
        (tmp_path / "app" / package).mkdir(parents=True)
        (tmp_path / "app" / package / "__init__.py").touch()
        (tmp_path / "app" / package / "app.py").write_text(source)
        (tmp_path / "app" / "pyproject.toml").write_text(PROJECT.format(package=package))
        return str(tmp_path / "app")

    return write


def simulate(app: str, nodes: int, *settings: str) -> int:
    return main(["flower", "simulate", app, "--nodes", str(nodes), "--run", "run", "--run-config", *settings])


def rounds(folder: str = ".", file: str = "metrics.jsonl") -> list[dict]:
    return rows_of(Path(folder, "runs/run", file).read_bytes())


def model(folder: str = ".") -> list:
    return json.loads(Path(folder, "model.json").read_text())


# -- simulation --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_strategy_gives_the_closed_form_and_clients_keep_their_state(project, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    monkeypatch.setattr("flwr.supercore.telemetry.FLWR_TELEMETRY_ENABLED", "1")
    assert simulate(project(), 4, "step=0.5") == 0
    np.testing.assert_allclose(model(), [[3 * 0.5 * 30 / 10] * 2])
    assert [(row["round"], row["participants"], row["metrics"]) for row in rounds()] == [
        (round, 4, {"train_loss": pytest.approx(0.4), "train_calls": round}) for round in (1, 2, 3)
    ]
    assert sys.modules["flwr.supercore.telemetry"].FLWR_TELEMETRY_ENABLED == "0"


@pytest.mark.slow
def test_a_failed_message_leaves_the_state_alone_and_its_text_at_the_client(project, capsys):
    assert simulate(project(), 2, "fails='2 in 2'") == 0
    np.testing.assert_allclose(model(), [[5 / 3 + 1 + 5 / 3] * 2])
    assert [row["participants"] for row in rounds()] == [2, 1, 2]
    assert rounds()[2]["metrics"]["train_calls"] == pytest.approx((3 + 2 * 2) / 3)
    at_server = Path("runs/run/log.txt").read_text()
    assert "KeyError" in at_server and "secret" not in at_server


@pytest.mark.slow
@pytest.mark.parametrize("who", ["server", "all"])
def test_an_app_that_fails_is_no_success(who, project, capsys):
    assert simulate(project(), 2, f"fails={who}") == 1
    assert "KeyError" in capsys.readouterr().err.splitlines()[-1]
    assert not Path("runs/run/report.json").exists()


OLDER = """
import json
import numpy as np
from flwr.client import ClientApp, NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow

class Mine(NumPyClient):
    def __init__(self, size):
        self.size = size

    def fit(self, parameters, config):
        return [parameters[0] + self.size * config["factor"]], self.size, {}

def client_fn(context):
    return Mine(context.node_config["partition-id"] + 1).to_client()

def keep(round, parameters, config):
    with open("model.json", "w") as file:
        json.dump([each.tolist() for each in parameters], file)

strategy = FedAvg(
    fraction_evaluate=0.0,
    initial_parameters=ndarrays_to_parameters([np.zeros(2)]),
    on_fit_config_fn=lambda round: {"factor": round / 10},
    evaluate_fn=keep,
)
"""
PLAIN = """
client = ClientApp(client_fn)
server = ServerApp(server_fn=lambda context: ServerAppComponents(strategy=strategy, config=ServerConfig(2)))
"""
MASKED = """
client, server = ClientApp(client_fn, mods=[secaggplus_mod]), ServerApp()

@server.main()
def main(grid, context):
    workflow = DefaultWorkflow(SecAggPlusWorkflow(num_shares=3, reconstruction_threshold=2, max_weight=10))
    workflow(grid, LegacyContext(context, ServerConfig(2), strategy))
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", [PLAIN, MASKED], ids=["server_fn", "secagg+"])
def test_the_older_interface_and_secure_aggregation(ending, project):
    assert simulate(project(OLDER + ending), 3) == 0
    np.testing.assert_allclose(model(), [[0.3 * 14 / 6] * 2], atol=1e-4)
    assert [(row["round"], row["participants"]) for row in rounds()] == [(1, 3), (2, 3)]


BY_HAND = """
import threading
from flwr.app import *
from flwr.clientapp import ClientApp
from flwr.common.constant import ErrorCode
from flwr.serverapp import ServerApp

client, server, released = ClientApp(), ServerApp(), threading.Event()

@client.query("echo")
def echo(message, context):
    if message.content["c"]["text"] == "slow":
        released.wait()
    return Message(message.content, reply_to=message)

@client.query("refuse")
def refuse(message, context):
    return Message(Error(42, "no"), reply_to=message)

def ask(node, text, kind="query.echo", **more):
    return Message(RecordDict({"c": ConfigRecord({"text": text, "raw": b"\\0\\xff"})}), node, kind, **more)

@server.main()
def main(grid, context):
    one, two = grid.get_node_ids()
    assert context.node_id not in (one, two)
    ids = grid.push_messages([ask(one, "a"), ask(two, "b")])
    replies = {}
    while len(replies) < 2:
        replies |= {each.metadata.reply_to_message_id: each for each in grid.pull_messages(ids)}
    found = [(replies[each].metadata.src_node_id, dict(replies[each].content["c"])) for each in ids]
    assert found == [(one, {"text": "a", "raw": b"\\0\\xff"}), (two, {"text": "b", "raw": b"\\0\\xff"})]
    assert not grid.pull_messages(message_ids=ids) and not grid.pull_messages()
    failed = grid.send_and_receive([ask(one, "", "query.refuse"), ask(one, "", "query.other"), ask(99, "")])
    codes = [42, ErrorCode.CLIENT_APP_RAISED_EXCEPTION, ErrorCode.NODE_UNAVAILABLE]
    assert [each.error.code for each in failed] == codes
    assert not grid.send_and_receive([ask(one, "slow")], timeout=0.01)
    [expired] = grid.send_and_receive([ask(two, "slow", ttl=0.01)])
    assert (expired.error.code, expired.error.reason) == (ErrorCode.UNKNOWN, "the message has expired")
    released.set()
    assert [each.content["c"]["text"] for each in grid.send_and_receive([ask(one, "again")])] == ["again"]
"""


UNNUMBERED = """
@server.main()
def main(grid, context):
    for _ in range(3):
        grid.send_and_receive([ask(node, "") for node in grid.get_node_ids()])
        grid.push_messages([ask(node, "", "query.refuse") for node in grid.get_node_ids()])
"""


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 2])
def test_rounds_of_an_app_that_does_not_number_them(nodes, project):
    assert simulate(project(BY_HAND + UNNUMBERED), nodes) == 0
    assert [(row["round"], row["participants"]) for row in rounds()] == [(1, nodes), (2, nodes), (3, nodes)]


def test_the_methods_of_the_grid(project):
    assert simulate(project(BY_HAND), 2) == 0


@pytest.mark.parametrize(
    ("source", "arguments", "named"),
    [
        (SUMS, ["run", "app"], "simulate, host, join"),
        (SUMS, ["simulate"], "APP"),
        (SUMS, ["simulate", "."], "pyproject.toml"),
        (SUMS, ["simulate", "app", "--nodes", "0"], "--nodes"),
        (SUMS, ["simulate", "app", "--run-config", "steps=1"], "'step'"),
        (SUMS, ["simulate", "app", "--run-config", "step=[1]"], "step"),
        (SUMS, ["simulate", "app", "--run-config", "step=0,2"], "step"),
        (SUMS, ["host", "app", "--min-nodes", "3"], "--min-nodes"),
        (SUMS, ["join", "nothing", "app"], "invitation"),
        ("\nimport missing_package", ["simulate", "app"], "app.py, line 2"),
        ("server = client = print", ["simulate", "app"], "ServerApp"),
    ],
    ids=range(11),
)
def test_mistakes(source, arguments, named, project, capsys):
    project(source)
    assert main(["flower", *arguments]) == 2
    assert named in capsys.readouterr().err
    assert not Path("runs").exists()


# -- what a site accepts -----------------------------------------------------------------------------------------------


def test_a_hub_sets_numbers_but_neither_texts_nor_switches(project):
    folder = Path(project())
    hub = FlowerProject.read(folder, ["step=2 num-server-rounds=5", "fails='/a \"b\"' data.shuffled=true"])
    course = AppCourse.of(hub, 2)
    for given, named in (([], "fails, data.shuffled"), (["fails=x"], "sets data.shuffled")):
        with pytest.raises(ConfigError, match=named):
            course.run_config_at(FlowerProject.read(folder, given))
    assert course.run_config_at(FlowerProject.read(folder, arguments_of(course.needs_consent)[1:])) == hub.run_config
    own = course.run_config_at(FlowerProject.read(folder, ["step=3 fails=x data.shuffled=false"]))
    assert own == {"num-server-rounds": 5, "step": 3, "fails": "x", "data.shuffled": False}


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"app": "other"}, "other"),
        ({"run_config": {"step": "/etc/passwd"}}, "step"),
        ({"run_config": {"fails": 3}}, "fails"),
        ({"run_config": {"plugin": 1}}, "plugin"),
    ],
)
def test_a_site_refuses_another_app_and_settings_of_another_kind(change, named, project):
    site = FlowerProject.read(Path(project()))
    with pytest.raises(ConfigError, match=named):
        msgspec.structs.replace(AppCourse.of(site, 2), **change).run_config_at(site)


@pytest.mark.parametrize(
    ("name", "flower", "named"), [("flower", False, "flower join"), ("fedavg", True, "p2pfl join")]
)
async def test_the_wrong_command_for_a_hub_names_the_right_one(name, flower, named):
    network, course = MemoryNetwork(), CourseText(json.dumps({"course": {"name": name}}), "", "", "run")
    async with node_in(0, network, CourseServer(course)) as hub:
        options = ProcessOptions(peers=hub.addresses)
        async with Node(transport=network.transport("seat0000001"), peers=hub.addresses) as node:
            with pytest.raises(ConfigError, match=named):
                await fetch_offer(node, options, print, None, flower=flower)


def test_a_hub_keeps_the_texts_of_its_file_to_itself(project):
    told = AppCourse.of(FlowerProject.read(Path(project())), 2).run_config
    assert told == {"num-server-rounds": 3, "step": 1.0, "data.shuffled": False}


def test_a_switch_in_the_file_of_the_hub_needs_consent(project):
    site = FlowerProject.read(Path(project()))
    course = AppCourse.of(replace(site, defaults={**site.defaults, "data.shuffled": True}), 2)
    with pytest.raises(ConfigError, match=r"data\.shuffled"):
        course.run_config_at(site)


def test_settings_come_from_a_file(project):
    folder = Path(project())
    Path("step=2.toml").write_text("step = 2.0\n[data]\nshuffled = true\n")
    found = FlowerProject.read(folder, ["step=2.toml", "fails=a.toml"]).overrides
    assert found == {"step": 2.0, "data.shuffled": True, "fails": "a.toml"}
    with pytest.raises(ConfigError, match=r"--run-config.*absent"):
        FlowerProject.read(folder, ["absent.toml"])


SEEDING = """
import json, pathlib, random
import numpy as np, torch
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
client, server = ClientApp(), ServerApp()
def draw():
    return [random.random(), np.random.rand(), torch.rand(1).item()]
@client.train()
def train(message, context):
    found = MetricRecord({"drawn": draw(), "num-examples": 1, "loss": 1e308, "small": 2.0})
    random.seed(1), np.random.seed(1), torch.manual_seed(1)
    return Message(RecordDict({"found": found}), reply_to=message)
@server.main()
def main(grid, context):
    drawn = []
    for _ in range(3):
        replies = grid.send_and_receive([Message(RecordDict(), node, "train") for node in sorted(grid.get_node_ids())])
        drawn += [draw(), *(reply.content["found"]["drawn"] for reply in replies)]
    pathlib.Path("model.json").write_text(json.dumps(drawn))
"""


@pytest.mark.slow
def test_the_seed_of_a_client_reaches_nobody_and_that_of_the_program_repeats_the_run(project):
    app, runs = project(SEEDING), []
    FlowerProject.read(Path(app)).load("clientapp")
    for name in "ab":
        seed_generators(5)
        assert main(["flower", "simulate", app, "--nodes", "2", "--run", name]) == 0
        runs.append(model())
    assert runs[0] == runs[1] and [len(set(column)) for column in zip(*runs[0], strict=True)] == [9, 9, 9]


def test_a_mean_that_overflows_is_left_out(project):
    assert simulate(project(SEEDING), 2, "step=1") == 0
    assert rounds()[-1]["metrics"] == {"train_small": 2.0}


@pytest.mark.parametrize(
    "rule",
    [
        {"require": "secure-sum"}, {"require": "noise"}, {"epsilon_max": 1.0}, {"min_cohort": 3},
        {"min_threshold": 0.6}, {"sessions_per_hour": 1},
    ],
)  # fmt: skip
def test_a_demanded_protection_refuses_and_rules_about_data_warn(rule):
    assert [(each.rule, each.binding) for each in app_breaches(Policy())] == [("unmasked", True)]
    assert app_breaches(Policy(unmasked=True)) == []
    refusal, warning = app_breaches(Policy(**rule, unmasked=True, min_rows=5, columns=("a",), person="id"))
    assert refusal.binding and refusal.rule.startswith(*rule)
    assert not warning.binding and warning.rule == "min_rows, columns, person"


# -- the roles ---------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def node_in(seat, network, *roles):
    members = Register(3).membership(seat)
    transport = network.transport(members.own.id)
    async with Node(*roles, transport=transport, listen=members.own.addresses, members=members) as node:
        yield node


def appending(request: Deliver, state: bytes) -> Handled:
    state += as_bytes(request.content)
    return Handled(Delivered(as_tensors(state)), state)


async def test_a_restarted_client_has_its_state_and_sees_no_message_twice(tmp_path):
    network, thread, found = MemoryNetwork(), Daemons(1), []
    request = Deliver("a", "train", "", 0, 60.0, as_tensors(b"a"))
    async with node_in(0, network) as hub:
        for message in (request, request, replace(request, id="b", content=as_tensors(b"b"))):
            async with node_in(1, network, AppClient(appending, thread, Journal(Folder(tmp_path), "run"))):
                found.append(as_bytes((await AppServer(hub, 2, 30.0).ask(1, message)).content))
    thread.shutdown()
    assert found == [b"a", b"a", b"ab"]


async def test_a_client_without_a_link_is_listed_while_a_message_waits_for_it():
    async with node_in(0, MemoryNetwork()) as hub:
        server = AppServer(hub, 2, 30.0)
        asking = asyncio.create_task(server.ask(1, Deliver("a", "train", "", 0, 60.0, as_tensors(b"a"))))
        await asyncio.sleep(29)
        assert await server.seats() == [1]
        with pytest.raises(LinkError, match="no link for 30 s"):
            await asking
        assert await server.seats() == []


async def test_a_client_obeys_only_the_server():
    network, thread = MemoryNetwork(), Daemons(1)
    async with node_in(1, network, AppClient(appending, thread)), node_in(2, network) as other:
        [client] = await other.meet([1])
        with pytest.raises(RemoteError, match="seat 0"):
            await client.ask(Deliver("a", "train", "", 0, 60.0, as_tensors(b"a")))
    thread.shutdown()


def test_records_that_cannot_be_read_never_reach_the_app():
    from p2pfl.course.client.flower.grid import ClientRunner

    runner = ClientRunner(pytest.fail, 1, 1, {"run_config": {}, "node_config": {}})
    for kind, content in (("train", b"\xff\xff"), ("import os", b"")):
        with pytest.raises(RemoteProtocolError):
            runner(Deliver("a", kind, "", 0, 60.0, as_tensors(content)), b"")


# -- hosts -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
@pytest.mark.preloaded
async def test_hosts_with_a_site_that_dies_and_one_that_refuses(project, tmp_path):
    app, environment = project(), {**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])}
    async with AsyncExitStack() as running:

        async def start(name: str, *arguments: str) -> Running:
            (tmp_path / name).mkdir(exist_ok=True)
            command = (sys.executable, "-m", "p2pfl", *arguments, "--name", name, "--run", "run", "--json")
            process = asyncio.create_subprocess_exec(*command, cwd=name, env=environment, stdout=PIPE, stderr=PIPE)
            running.push_async_callback((started := Running(await process)).stop)
            return started

        hub = await start("hub", "flower", "host", app, "--listen", ":0", "--run-config", "step=2")
        await hub.row("course")  # the invitation is written
        assert Invitation.parse((tmp_path / "hub/.p2pfl/invitation").read_text()).since
        join = ("flower", "join", str(tmp_path / "hub/.p2pfl/invitation"), app, "--unmasked")
        strict = await start("strict", *join, "--require", "secure-sum")
        steady, frail = await start("steady", *join), await start("frail", *join, "--node-config", "dies-in=2")
        assert (await strict.end(), await frail.end()) == (2, 9)
        await hub.row("event", "require", event="SiteDeclined")
        frail = await start("frail", "flower", "join", app, "--unmasked")
        assert [await each.end() for each in (hub, steady, frail)] == [0, 0, 0], hub.stderr
        assert "Traceback" not in hub.stderr + steady.stderr + frail.stderr
    np.testing.assert_allclose(model("hub"), [[3 * 2 * 5 / 3] * 2])
    assert [(row["participants"], row["metrics"]["train_calls"]) for row in rounds("hub")] == [(2, 1), (2, 2), (2, 3)]
    assert stored_words(Path("frail/runs/run")) == ("unmasked",)
    sent = rounds("frail", "sent.jsonl")
    assert [row["round"] for row in sent if row["what"] == Reveals.APP_MESSAGE.value] == [1, 2, 3]
    status = saved_status(Path("hub/runs/run"))
    assert (status.state, status.round, status.rounds) == ("finished", 3, 3)
    assert [member.took_part for member in status.members] == [[(1, 3)]] * 2
