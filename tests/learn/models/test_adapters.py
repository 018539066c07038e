"""Each method of tuning, with each form of the frozen weights."""

import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from p2pfl.compute.accelerated import Accelerated
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import EvaluateJob, FitJob
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.references import references
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.simulation.run import simulate
from p2pfl.data.dataset import Dataset
from p2pfl.data.tokens import PADDING
from p2pfl.errors import ConfigError, MissingPackage
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import build_model
from p2pfl.learn.models.quantized import quantize
from p2pfl.learn.params import flatten, frozen_hash
from p2pfl.learn.seeded import seeded
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.training.accelerator import Accelerator
from p2pfl.learn.training.train import fit
from tests.learn.kit import VOCABULARY, save_encoder, save_language_model
from tests.learn.pretend_device import BACKEND, DEVICE
from tests.sweeps import full, sweep

pytestmark = pytest.mark.slow
_ = PADDING
X = torch.tensor([[4, 5, 6, _, 7, 6, _], [5, 4, 6, 7, _, 8, 9]])
Y = torch.tensor([[_, 6, 9, _, _, 9, _], [_, _, 7, 9, _, 9, 9]])
BOTH = torch.arange(2)
PACKED = Dataset("packed", X, Y, (), BOTH, BOTH, vocabulary=VOCABULARY)
METHODS = ("lora", "ia3", "prefix", "prompt")
TRAIN = TrainSpec(steps=8, optimizer="AdamW", lr=0.02)


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(save_language_model(tmp_path_factory.mktemp("llama")))


def made(pretrained: str, **settings: Any) -> Model:
    return build_model(ModelSpec("language-model", parameters={"pretrained": pretrained, **settings}), PACKED, 0)


def learned(model: Model, data: Dataset = PACKED) -> Tensor:
    frozen = frozen_hash(model.module)
    params = fit(model.initial, model.copy(), data.train, TRAIN, seed=0).params
    assert evaluate(params, model, data.train).loss < evaluate(model.initial, model, data.train).loss - 0.02
    assert frozen_hash(model.module) == frozen
    return params


def pretrained(folder: str) -> Any:
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder)


@pytest.mark.parametrize(
    "settings", [*({"method": each} for each in METHODS), {"modules": "v_proj", "alpha": 32}], ids=str
)
def test_peft_opens_the_run_and_agrees_on_each_example_of_a_row(settings: Any, llama: str, tmp_path: Path) -> None:
    from peft import PeftModel

    model = made(llama, **settings)
    params = learned(model)
    with RunFolder(tmp_path, {"course": {"name": "fedavg"}, "data": {"source": ""}}, "run") as folder:
        folder.model(ArrayLayout(model.layout.schema), params.numpy())
        folder.adapter(model.module)
    opened = PeftModel.from_pretrained(pretrained(llama), folder.path)
    with model.using(params, training=False), torch.no_grad():
        found = model.module(X)
        for row, begin, end in ((0, 0, 3), (0, 4, 6), (1, 5, 7)):
            expected = opened(X[None, row, begin:end]).logits[0, begin - end :]
            torch.testing.assert_close(found[row, :, begin:end].T, expected, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("modules", [("q_proj", "1.mlp.up_proj"), "q_proj, 1.mlp.up_proj"])
def test_only_chosen_modules_are_adapted(modules: Any, llama: str) -> None:
    names = {each.name.split("layers.")[1].split(".lora")[0] for each in made(llama, modules=modules).layout.entries}
    assert names == {"0.self_attn.q_proj", "1.self_attn.q_proj", "1.mlp.up_proj"}


@pytest.mark.smoke
@pytest.mark.parametrize(("name", "asked"), [("language-model", False), ("./own.py:Net", True)])
def test_modules_of_a_built_in_model_need_no_permission(name: str, asked: bool) -> None:
    config = from_mapping({"course": {"name": "fedavg"}, "model": {"name": name, "parameters": {"modules": "a.b, c"}}})
    assert any(each.field == "model.parameters.modules" for each in references(to_mapping(config))) == asked


@pytest.mark.parametrize("course", ["fedem", "fedproto", "fedrep"])
def test_algorithms_that_wrap_or_freeze_a_model_find_its_adapters(course: str, tmp_path: Path) -> None:
    bert, notes = str(save_encoder(tmp_path / "bert")), tmp_path / "notes.csv"
    notes.write_text("note,ward\n" + "to be or not to be,a\nthat is the question,b\n" * 20)
    config = {
        "course": {"name": course, "rounds": 1},
        "topology": {"n": 3},
        "data": {"source": str(notes), "text": "note", "label": "ward", "tokenizer": bert, "window": 6},
        "model": {"name": "text-classifier", "parameters": {"pretrained": bert}},
    }
    assert simulate(prepare(from_mapping(config))).rounds[0].metrics["train_loss"] > 0


def test_names_first_weights_and_digest_are_those_of_stored_runs(llama: str) -> None:
    with seeded(0):
        bare = pretrained(llama).requires_grad_(False)
        for layer in [each for each in bare.model.modules() if isinstance(each, nn.Linear)]:
            layer.lora_A = nn.Linear(layer.in_features, 8, bias=False)
            layer.lora_B = nn.ParameterDict({"weight": torch.zeros(layer.out_features, 8)})
    former, model = nn.ModuleDict({"base_model": nn.ModuleDict({"model": bare})}), made(llama)
    assert torch.equal(model.initial, flatten(former, model.layout))
    assert frozen_hash(model.module) == frozen_hash(former)
    assert [*model.module.state_dict()] == [*former.state_dict()]
    model.module.load_state_dict(former.state_dict())


@pytest.mark.parametrize("method", sweep(METHODS, ["lora", "prefix"]))
def test_smaller_bases_learn(method: str, llama: str) -> None:
    models = [made(llama, method=method, base=base) for base in ("float32", "bfloat16", "int8", "nf4")]
    sizes = [sum(each.nbytes for each in model.module.parameters() if not each.requires_grad) for model in models]
    assert sizes[0] / 2 == sizes[1] > sizes[2] > sizes[3]
    for model in models[1:]:
        assert model.layout == models[0].layout
        learned(model)


@pytest.mark.parametrize(("method", "base"), [("lora", "nf4"), ("ia3", "bfloat16")])
def test_a_classifier_learns_on_a_smaller_base(method: str, base: str, tmp_path: Path) -> None:
    data = Dataset("texts", torch.tensor([[4, 5, 6], [7, 8, 9]]), BOTH * 0, ("a", "b"), BOTH, BOTH)
    settings = {"pretrained": str(save_encoder(tmp_path)), "method": method, "base": base, "checkpointing": True}
    learned(build_model(ModelSpec("text-classifier", parameters=settings), data, 0), data)


@pytest.mark.parametrize(("form", "error"), [("int8", 0.01), ("nf4", 0.15)])
@pytest.mark.parametrize("transposed", [False, True])
def test_a_quantized_layer_has_nearly_the_same_outputs_and_gradients(form: str, error: float, transposed: bool) -> None:
    from transformers.pytorch_utils import Conv1D

    with seeded(0):
        module = nn.Sequential(Conv1D(40, 100) if transposed else nn.Linear(100, 40)).requires_grad_(False)
        x, direction = torch.randn(9, 100), torch.randn(9, 40)
    exact = torch.autograd.functional.vjp(module, x, direction)
    quantize(module, form)
    for found, expected in zip(torch.autograd.functional.vjp(module, x, direction), exact, strict=True):
        assert 0 < (found - expected).norm() / expected.norm() < error


@pytest.mark.parametrize("method", ["lora", "ia3", "prompt"])
def test_checkpointing_keeps_less_and_learns_the_same(method: str, llama: str) -> None:
    def kept(model: Model) -> int:
        sizes: list[int] = []
        counting = torch.autograd.graph.saved_tensors_hooks(lambda each: sizes.append(each.nbytes), lambda each: each)
        with model.using(model.initial, training=True), counting:
            model.module(X)
        return sum(sizes)

    plain, thrifty = made(llama, method=method), made(llama, method=method, checkpointing=True)
    assert kept(thrifty) < kept(plain) / 3
    assert torch.equal(learned(plain), learned(thrifty))


@pytest.mark.parametrize(
    "settings",
    [
        *(full({"method": each}) for each in METHODS),
        *sweep(({"base": each} for each in ("bfloat16", "int8", "nf4")), [{"base": "nf4"}]),
        {"checkpointing": True},
    ],
    ids=str,
)
async def test_a_device_gives_the_results_of_the_cpu(settings: Any, llama: str) -> None:
    model, before = made(llama, **settings), BACKEND.operations
    computes = Inline(), Accelerated(Inline(), Accelerator(DEVICE))
    job = FitJob(model.initial, model, PACKED.train, TrainSpec(steps=1), 0)
    here, there = [(await each.run(job)).params - model.initial for each in computes]
    assert (here - there).norm() < (0.1 if "base" in settings else 1e-3) * here.norm()  # attention rounds otherwise
    asked = EvaluateJob(model.initial, model, PACKED.test, ("perplexity", "rouge_1"))
    one, other = [(await each.run(asked)).own for each in computes]
    assert one == pytest.approx(other, rel=0.05, abs=0.1 * ("base" in settings))
    assert BACKEND.operations > before


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        ({"method": "dora"}, "method is 'dora'; it must be one of lora"),
        ({"modules": "proj"}, "modules has 'proj'.*q_proj, k_proj"),
        ({"module": "q_proj"}, "modules"),
        ({"modules": 3}, "modules is 3"),
        ({"alpha": "two"}, "alpha is 'two'"),
        ({"method": "prompt", "rank": 2}, "rank has no effect with method prompt"),
        ({"method": "prompt", "virtual_tokens": 0}, "virtual_tokens is 0"),
        ({"method": "prefix", "checkpointing": True}, "does not work with method prefix"),
        ({"base": "int3"}, "base is 'int3'"),
        ({"base": "nf4", "rank": 0}, "no weight is frozen"),
    ],
)
def test_mistakes_get_one_sentence(settings: Any, sentence: str, llama: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        made(llama, **settings)


@pytest.mark.parametrize("package", ["peft", "bitsandbytes"])
def test_a_missing_package_is_named(package: str, llama: str, monkeypatch: pytest.MonkeyPatch) -> None:
    made(llama, base="nf4")  # peft remembers which packages it has found
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(MissingPackage, match=f"pip install '{package}>="):
        made(llama, method="prompt", base="nf4")
