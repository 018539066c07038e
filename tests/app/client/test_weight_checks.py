"""`p2pfl.join` names the buffers that leave with the first weights, and variances that become negative."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.app.host.joining.given_buffers import with_checked_buffers
from p2pfl.app.terminal.console import LoggedDisplay
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.first_model import FirstModel
from p2pfl.learn.own_module import OwnModule
from tests.app.client.sites import files
from tests.end_to_end.process import free_port
from tests.group.members import all_of

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]


def scaled(largest):
    model = nn.Linear(2, 1)
    model.register_buffer("largest", torch.full((2,), largest))
    return model


async def run(home, models, train, course='name = "fedavg"', **options):
    file = home / "course.toml"
    file.write_text(f"[course]\n{course}\nrounds = 3\n[topology]\nn = {len(models)}\n")
    address = f"127.0.0.1:{free_port()}"

    async def site(seat, model):
        where = {"peers": address} if seat else {"course": file, "listen": address, **options}
        async with p2pfl.join(model=model, **where, **files(home, seat)) as rounds:
            async for each in rounds:
                train(model)
                each.done(20)

    await all_of(*(site(*each) for each in enumerate(models)))


def step(model):
    model.bias.data += 1


@pytest.mark.parametrize(("other", "warnings"), [(5.0, 0), (6.0, 1)])
async def test_the_sender_names_its_buffers_and_a_site_with_others_is_warned(tmp_path, caplog, capsys, other, warnings):
    await run(tmp_path, [scaled(5.0), scaled(other)], step)
    printed = "".join(capsys.readouterr())
    assert printed.count("this site's values of largest, without a mask") == 1
    assert printed.count("shares 5 numbers of the model: 20 B") == 2
    assert caplog.text.count("other values of largest") == warnings


async def test_a_policy_that_requires_masks_keeps_filled_buffers_from_leaving(tmp_path):
    course = 'name = "fedavg"\nprivacy = "secagg"'
    with pytest.RaisesGroup(pytest.RaisesExc(p2pfl.PolicyError, match="values of largest")):
        await run(tmp_path, [scaled(5.0) for _ in range(4)], step, course, require="secure-sum")


@pytest.mark.smoke
def test_such_a_policy_allows_pretrained_statistics_and_sends_no_integers():
    model = nn.BatchNorm1d(2)
    model(torch.randn(4, 2))
    model.register_buffer("counts", torch.tensor([17, 4]))
    policy = SimpleNamespace(options=p2pfl.Policy(require="secure-sum"), display=SimpleNamespace(line=[].append))
    first = with_checked_buffers(OwnModule(model).first(), policy)
    assert [each.name for each in first.state if each.values] == ["num_batches_tracked"]


@pytest.mark.parametrize(("name", "level"), [("bn.num_batches_tracked", "INFO"), ("scale", "WARNING")])
def test_a_script_only_notes_the_buffers_of_a_pretrained_model(name, level, caplog):
    layout = ArrayLayout.of({"weight": (1,), name: (1,)})
    first = FirstModel(layout.entries, 1, "", np.array([1, 5000], np.float32))
    rules = p2pfl.Policy(require="secure-sum" if level == "INFO" else None)
    with_checked_buffers(first, SimpleNamespace(options=rules, display=LoggedDisplay()))
    assert [each.levelname for each in caplog.records] == [level] and name in caplog.text


@pytest.mark.parametrize(("algorithm", "warnings"), [("fedavg", 0), ("fedavgm", 2)])
async def test_a_variance_that_becomes_negative_is_named_once(tmp_path, caplog, algorithm, warnings):
    models = [{"spread": np.ones(4, "f")} for _ in range(2)]
    await run(tmp_path, models, lambda model: model["spread"].fill(0.01), f'name = "{algorithm}"')
    assert caplog.text.count("made spread negative") == warnings
