"""A script on an accelerator crashes and resumes, and ends as a hand-written loop on the CPU does: `make test-gpu`.

CI runs the same tests on the pretend device.
"""

import json
from pathlib import Path

import pytest
import torch
from opacus.accountants import PRVAccountant
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector

import p2pfl
from p2pfl.cli.main import main
from tests.compute import device_script as script
from tests.compute.device_script import CLIP, ROUNDS, SIGMA, SITES, STEPS
from tests.compute.test_hardware import real_device
from tests.end_to_end.process import free_port
from tests.modules.jobs import ROOT, run_job
from tests.preloaded import PRODUCT

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True), pytest.mark.filterwarnings("ignore:Optimal order")]
CRASH = 2  # a round, counted from 0


def real(*values):
    return pytest.param("real", *values, marks=pytest.mark.hardware)


def stand_in(*values, device="pretend", is_full=False):
    marks = [pytest.mark.preloaded(*PRODUCT, "opacus"), *[pytest.mark.full] * is_full]
    return pytest.param(device, *values, marks=marks)


def cases(*params):
    return pytest.mark.parametrize(("device", "training"), params, indirect=["device"])


@pytest.fixture
def device(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    return real_device(monkeypatch) if request.param == "real" else request.param


class HandWrittenSite:
    """Trains without p2pfl and Opacus."""

    def __init__(self, index):
        self.x, self.y = script.rows_of(index)
        self.model = script.network()
        self.weights = list(self.model.parameters())
        self.optimizer = script.adam(self.model)
        self.noises = []

    def gradient(self, rows):
        return parameters_to_vector(torch.autograd.grad(mse_loss(self.model(self.x[rows]), self.y[rows]), self.weights))

    def step(self, gradient):
        for weight, part in zip(self.weights, gradient.split([each.numel() for each in self.weights]), strict=True):
            weight.grad = part.view_as(weight)
        self.optimizer.step()

    def train(self):
        for rows in torch.arange(len(self.x)).chunk(STEPS):
            self.step(self.gradient(rows))

    def replay(self, steps):
        """Batches and noise are secret. So take the script's steps, and keep what they add to the clipped gradients."""
        for rows, gradient in steps:
            clipped = torch.stack([self.gradient(row) for row in rows]).renorm(2, 0, CLIP)
            self.noises.append(torch.tensor(gradient) * len(self.x) / STEPS - clipped.sum(0))
            self.step(torch.tensor(gradient))


def result_of(site, rank=0):
    return json.loads(Path(f"result-{site}-{rank}.json").read_text())


def by_hand(training):
    sites = [HandWrittenSite(index) for index in range(SITES)]
    total = sum(len(site.x) for site in sites)
    for number in range(ROUNDS):
        for index, site in enumerate(sites):
            if training == "noise":
                site.replay(result_of(index)["steps"][number * STEPS :][:STEPS])
            else:
                site.train()
        for shared in (0, 1):
            mean = sum(site.weights[shared].detach() * len(site.x) / total for site in sites)
            for site in sites:
                site.weights[shared].detach().copy_(mean)
    return sites


def check_noise(sites):
    noises = torch.stack([noise for site in sites for noise in site.noises]) / (SIGMA * CLIP)
    assert noises.std().item() == pytest.approx(1, abs=0.06)  # seven standard errors
    assert noises.corrcoef().triu(1).abs().max() < 0.5, "a restart or another site has repeated the noise"
    accountant = PRVAccountant()
    accountant.history = [(SIGMA, 1 / STEPS, ROUNDS * STEPS)]
    epsilons = [result_of(index)["epsilon"] for index in range(SITES)]
    assert epsilons == pytest.approx([accountant.get_epsilon(1e-5)] * SITES, abs=0.03)


def check_results(training, folder):
    sites = by_hand(training)
    for index, site in enumerate(sites):
        assert result_of(index)["trained"] == list(range(CRASH, ROUNDS))
        assert result_of(index)["model"] == pytest.approx(script.numbers(site.weights), abs=1e-4)
    shared = {name: each for name, each in sites[0].model.state_dict().items() if name.startswith("0.")}
    torch.testing.assert_close(dict(p2pfl.load_run(folder)), shared, rtol=0, atol=1e-4)
    if training == "noise":
        check_noise(sites)


@cases(stand_in("plain", is_full=True), stand_in("noise"), real("plain"), real("noise"))
def test_a_launched_script(device, training):
    command = ["launch", str(SITES), script.__file__, device, training]
    assert main([*command, str(CRASH)]) != 0
    assert len([*Path().glob("stopped-*")]) == SITES
    assert main(command) == 0
    check_results(training, f"runs/device_script-launch-{SITES}")


@cases(stand_in("plain"), stand_in("noise", is_full=True), real("plain"), real("noise"))
def test_a_simulated_script(device, training):
    down = 100 * CRASH + 50
    changes = (f"{site},{at},{is_up}" for at, is_up in ((down, 0), (down + 5, 1)) for site in range(SITES))
    Path("outage.csv").write_text("\n".join(changes))
    world = ["--nodes", str(SITES), "--train-seconds", "100", "--availability.trace", "outage.csv"]
    assert main(["simulate", script.__file__, device, training, *world, "--run", "it"]) == 0
    check_results(training, "runs/it")


@cases(
    stand_in("ddp"),
    *(stand_in(each, device="cpu", is_full=True) for each in ("ddp", "fsdp2")),  # torch's own wrappers, as on CUDA
    real("ddp"),
    real("fsdp2"),
)
def test_a_site_with_two_ranks(device, training, tmp_path):
    if training == "fsdp2" and device != "cpu" and torch.cuda.device_count() < 2:
        pytest.skip("FSDP2 with NCCL needs two GPUs")
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(SITES)]
    for crash, code in ((CRASH, script.CRASHED), (-1, 0)):
        codes, outputs = run_job(script.__name__, SITES + 1, tmp_path, device, training, str(crash), *hosts)
        assert codes == [code] * (SITES + 1), "\n".join(outputs)
    check_results(training, "state-0")
    assert result_of(0, rank=1)["model"] == pytest.approx(result_of(0)["model"], abs=1e-6)
