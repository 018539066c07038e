"""The `dataset` of a training function works with a loader's workers, however they start, and with a device."""

import importlib
import multiprocessing
import pickle  # noqa: TID251 - as multiprocessing does, with the test's own bytes
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.compute.accelerated import Accelerated
from p2pfl.compute.inline import Inline
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.learn.import_path import USER_MODULE, load_callable
from p2pfl.learn.training.accelerator import Accelerator
from p2pfl.learn.training.client_examples import torch_dataset
from tests.learn.pretend_device import DEVICE

pytestmark = pytest.mark.slow

SOURCE = """
import torch
from torch.utils.data import DataLoader, Dataset

class Noisy(Dataset):
    def __init__(self, examples):
        self.examples = examples

    def __len__(self):
        return len(self.examples)

    def __getitem__(self, at):
        x, y = self.examples[at]
        return x + 0.1 * torch.randn(2), y

def load():
    return Noisy([(x, int(x[0] > 0)) for x in torch.randn(40, 2)])

def fit(module, dataset):
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    for x, y in DataLoader(Noisy(dataset), 8, num_workers=1, multiprocessing_context=METHOD):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(module(x), y).backward()
        optimizer.step()
"""


@pytest.mark.parametrize(("method", "live"), [("spawn", True), ("forkserver", False)])
def test_workers_that_are_no_forks_train_as_forks_do(tmp_path, method, live):
    def trained(method):
        file = tmp_path / f"by_{method}.py"
        file.write_text(SOURCE.replace("METHOD", repr(method)))
        settings = {"topology.n": 2, "data.source": f"{file}:load", "data.live": live, "train.function": f"{file}:fit"}
        return p2pfl.simulate(rounds=1, settings=settings | {"model.name": "logistic"}).params

    assert torch.equal(trained(method), trained("fork"))


@pytest.mark.parametrize("first_line", ["", "from . import beside"], ids=["alone", "in a package"])
def test_a_child_imports_only_the_files_of_its_parent_that_it_needs(tmp_path, first_line):
    (tmp_path / "beside.py").touch()
    (tmp_path / "mine.py").write_text(f"{first_line}\ndef double(x): return 2 * x")
    (tmp_path / "idle.py").write_text("def idle(): pass")
    double = load_callable("train.function", f"{tmp_path}/mine.py:double")
    load_callable("train.function", f"{tmp_path}/idle.py:idle")
    (tmp_path / "idle.py").unlink()
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as child:
        assert child.submit(double, 2).result() == 4
        with pytest.raises(ModuleNotFoundError):
            child.submit(importlib.import_module, f"{USER_MODULE}beside_00000000").result()


def test_a_worker_gets_only_the_clients_rows_of_a_file():
    x, rows = torch.rand(1000, 100), torch.tensor([7, 3])
    data = replace(Dataset("large", x, torch.arange(1000), (), rows, rows[:0]), on_disk=True)
    sent = pickle.dumps(torch_dataset(Shard(data, rows)))
    assert len(sent) < x.nbytes / 10
    inputs, target = pickle.loads(sent)[1]
    assert torch.equal(inputs, x[3]) and target == 3


def test_with_a_device_only_the_items_of_dataset_are_on_the_cpu():
    seen = set()

    def fit(module, dataset, x, shard):
        tensors = module.weight, x, shard.batch(shard.indices).targets, *dataset[0]
        seen.add(tuple(each.device.type for each in tensors))

    x, compute = torch.rand(40, 2), Accelerated(Inline(), Accelerator(DEVICE))
    settings = {"topology.n": 2, "train.function": fit}
    p2pfl.simulate(model=nn.Linear(2, 2), data=(x, torch.arange(40) % 2), rounds=1, compute=compute, settings=settings)
    assert seen == {(DEVICE.type,) * 3 + ("cpu",) * 2}
