"""The programs of the pages on groups and their rounds run as they stand there."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any

import numpy as np
import pytest
import torch

import p2pfl
from tests.end_to_end.process import free_port
from tests.link import certificates
from tests.manual.test_docs import blocks
from tests.peer_protocol.members import Hosts, all_of, as_after_a_kill
from tests.peer_protocol.test_guests import add, running

pytestmark = pytest.mark.slow
*IN_A_SERVICE, IN_ONE_PROCESS = blocks("docs/how-to/group-in-a-service.md", "python")
BEHIND_A_PROXY = blocks("docs/how-to/hosts.md", "python")[-1]


@cache
def page(rounds: int = 100) -> dict[str, Any]:
    names: dict[str, Any] = {}
    pages = ("group", "rounds", "missing-sites", "quantization", "local-state")
    definitions = [block for name in pages for block in blocks(f"docs/how-to/{name}.md", "python")]
    program = "\n".join([*definitions, *IN_A_SERVICE, BEHIND_A_PROXY])
    program = program.replace("rounds(model, 100", f"rounds(model, {rounds}")
    exec(compile(program, "group.md", "exec", dont_inherit=True), names)
    return names


def tied_model() -> torch.nn.Module:
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 2))
    model[2].weight = model[0].weight
    torch.nn.init.zeros_(model[0].weight)
    return model


def adding(amount: float) -> Any:
    return lambda model: model[0].weight.data.add_(amount)


def on_this_host(monkeypatch: pytest.MonkeyPatch, script: Any, count: int = 3) -> list[Any]:
    """Run a script in several threads, whose groups meet on this host."""
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(count)]
    free = list(hosts)
    group = p2pfl.Group
    monkeypatch.setattr(p2pfl, "Group", lambda **_: group(peers=hosts, listen=free.pop(), masked=count > 1))
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(script, range(count)))


@pytest.mark.sockets
def test_the_first_program_pools_an_accuracy(monkeypatch: pytest.MonkeyPatch) -> None:
    assert on_this_host(monkeypatch, lambda number: page()["pooled_accuracy"](number, 4)) == [0.25] * 3


@pytest.mark.sockets
def test_the_rounds_are_federated_averaging_and_stop_early(monkeypatch: pytest.MonkeyPatch) -> None:
    def script(number: int) -> Any:
        def train(model: Any, first_step: int) -> None:
            steps.append(first_step)
            adding(-6.0 * number)(model)

        steps: list[int] = []
        model = tied_model()
        page()["main"](model, range(number + 1), [0], train, lambda model: 20 + model[0].weight[0, 0].item())
        return model[2].weight is model[0].weight, model[0].weight[0, 0].item(), steps

    assert on_this_host(monkeypatch, script) == [(True, -3 * (2 * 6 + 3 * 12) / 6, [0, 50, 100])] * 3


@pytest.mark.sockets
def test_the_loop_of_the_readme(monkeypatch: pytest.MonkeyPatch) -> None:
    names = {"p2pfl": p2pfl, "model": tied_model(), "train": lambda model, data: adding(1.0)(model), "load": range}
    names["__name__"] = "__main__"
    on_this_host(monkeypatch, lambda _: exec(blocks("README.md", "python")[0], names), count=1)
    assert names["model"][0].weight[0, 0] == 100


@pytest.mark.sockets
def test_a_tree_is_trained_by_assignment(monkeypatch: pytest.MonkeyPatch) -> None:
    def script(number: int) -> Any:
        with p2pfl.Group() as group:
            return page()["train_tree"](group, (0.0,), lambda params: (params[0] + 1,))

    assert on_this_host(monkeypatch, script, count=1) == [(100.0,)]


@pytest.mark.sockets
def test_the_loops_for_slow_links_train(monkeypatch: pytest.MonkeyPatch) -> None:
    def script(number: int) -> Any:
        narrow, overlapped = tied_model(), tied_model()
        with p2pfl.Group() as group:
            page(rounds=12)["train_quantized"](group, narrow, adding(1.0))
            page(rounds=12)["train_overlapped"](group, overlapped, adding(1.0))
        return narrow[0].weight[0, 0].item(), overlapped[0].weight[0, 0].item()

    assert np.allclose(on_this_host(monkeypatch, script), (12, 9), atol=1.01)


def test_the_group_without_two_hosts_can_be_made() -> None:
    assert isinstance(page()["open_without_two"](page()["HOSTS"]), p2pfl.Group)


async def test_two_trees_of_one_shape_stay_apart() -> None:
    def program(group: Any, number: int) -> Any:
        return page()["train_both"](group, 0.0, 0.0, lambda actor, critic: (actor + 1, critic - 2), 10)

    assert await Hosts(1, masked=False).run(program) == [(50.0, -100.0)]


async def test_the_loop_goes_on_after_a_lost_sum() -> None:
    async def program(group: Any, number: int) -> Any:
        async def lost_once(tree: Any, weight: float) -> Any:
            del group.average
            raise p2pfl.SumLost("the leader was lost")

        group.average = lost_once
        await page()["train_on"](group, model := tied_model(), adding(1.0), 10)
        return model[0].weight[0, 0].item()

    assert await Hosts(1, masked=False).run(program) == [101.0]


async def test_a_deadline_ends_a_call() -> None:
    async def program(group: Any, number: int) -> Any:
        return await (asyncio.sleep(100) if number else page()["average_or_keep"](group, 7.0, 10))

    assert await Hosts(3).run(program) == [7.0, None, None]


@pytest.mark.smoke
@pytest.mark.sockets
async def test_a_script_behind_a_proxy_listens_without_tls(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    p2pfl.NetworkKey.generate().save("network.key")
    (tmp_path / "ca.pem").write_text(certificates.CA)
    group = p2pfl.Group
    monkeypatch.setattr(
        p2pfl, "Group", lambda listen, **options: group(listen=listen.replace("7700", "0"), wait=False, **options)
    )
    async with page()["behind_proxy"]([f"wss://127.0.0.1:{free_port()}" for _ in range(3)]) as member:
        assert member.node.addresses[0].startswith("ws://127.0.0.1:")


async def test_a_node_counts_in_two_groups():
    async with running("abcde") as nodes:
        assert await all_of(
            page()["count_twice"](nodes["c"], list("abc"), list("cde"), 100),
            *(add(nodes[name], 1, list("abc"), run="region") for name in "ab"),
            *(add(nodes[name], 10, list("cde"), run="partners") for name in "de"),
        ) == [[102, 120], [102], [102], [120], [120]]


def test_five_members_in_one_process(caplog: pytest.LogCaptureFixture) -> None:
    exec(compile(IN_ONE_PROCESS, "group-in-a-service.md", "exec", dont_inherit=True), dict(page()))
    assert caplog.messages == []


@pytest.mark.sockets
@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler")
def test_the_local_state_of_the_page_returns_and_its_schedule_follows_the_rounds(tmp_path) -> None:
    def run(name, function, schedule, *more):
        model = torch.nn.ModuleDict({"body": torch.nn.Linear(1, 1), "head": torch.nn.Linear(1, 1)})
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        address = f"127.0.0.1:{free_port()}"
        as_after_a_kill()
        with p2pfl.Group(peers=address, listen=address, masked=False, folder=tmp_path, run=name) as group:
            group.rounds = lambda model, _, rounds=group.rounds, **options: rounds(model, 4, **options)
            found = page()[function](group, model, optimizer, schedule(optimizer), train, *more)
        return found, optimizer.param_groups[0]["lr"], model.head.bias.item()

    def train(model, optimizer):
        model.body.bias.data += 1

    def plateau(optimizer):
        return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)

    first = run("local", "train_with_local_state", plateau, lambda model, rows: 2.0, range(10))
    assert (
        first[:2] == ({"loss": 2.0}, 0.125)
        and run("local", "train_with_local_state", plateau, None, range(10)) == first
    )
    halving = run("fixed", "train_on_schedule", lambda each: torch.optim.lr_scheduler.ExponentialLR(each, 0.5))
    assert halving[1] == 0.125


@pytest.mark.sockets
def test_the_head_is_trained_first(monkeypatch: pytest.MonkeyPatch) -> None:
    def train(model):
        for weight in model.values():
            weight.data += weight.requires_grad

    def script(_):
        model = torch.nn.ParameterDict({name: torch.nn.Parameter(torch.zeros(())) for name in ("body", "head")})
        with p2pfl.Group() as group:
            page()["head_first"](group, model, train)
        return model.body.item(), model.head.item()

    assert on_this_host(monkeypatch, script, 1) == [(20, 25)]
