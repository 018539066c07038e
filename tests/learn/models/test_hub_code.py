"""No file of a pretrained model, and no library, gets code from the hub. A recorder stands in for the download."""

import json
import shutil
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file

from p2pfl.data.text.chat_template import ChatTemplate
from p2pfl.errors import ConfigError, MissingPackage
from p2pfl.learn.models import quantized
from p2pfl.learn.models.hub_code import plain_config
from p2pfl.learn.models.pretrained import LanguageModel
from tests.learn.kit import VOCABULARY, save_chat_template, save_language_model

KERNEL = "kernels-community/flash-attn2"


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_chat_template(save_language_model(tmp_path_factory.mktemp("llama")))


@pytest.fixture
def folder(llama: Path, tmp_path: Path) -> Path:
    return shutil.copytree(llama, tmp_path / "model")


@pytest.fixture(autouse=True)
def download(monkeypatch: pytest.MonkeyPatch) -> Mock:
    recorder = Mock(side_effect=FileNotFoundError("no kernel"))
    monkeypatch.setattr(import_module("transformers.integrations.hub_kernels"), "get_kernel_hub", recorder, False)
    monkeypatch.setitem(sys.modules, "kernels", sys.modules.get("kernels") or SimpleNamespace())
    monkeypatch.setattr(sys.modules["kernels"], "get_kernel", recorder, False)
    return recorder


def change(file: Path, **settings: Any) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))


def ask_for_kernel() -> None:
    """As the libraries do."""
    with pytest.raises(FileNotFoundError):
        sys.modules["kernels"].get_kernel(KERNEL, version=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"attn_implementation": KERNEL},
        {"attn_implementation": "flash_attention_2"},
        {"attn_implementation": {"": KERNEL}},
        {"_attn_implementation": KERNEL, "_attn_implementation_internal": KERNEL},
        {"experts_implementation": "sonicmoe"},
        {"attribute_map": {"speed": "_attn_implementation_internal"}, "speed": KERNEL},
    ],
)
def test_kernels_in_a_configuration_are_replaced_by_built_in_ones(
    settings: dict[str, Any], llama: Path, folder: Path, download: Mock, caplog: pytest.LogCaptureFixture
) -> None:
    change(folder / "config.json", **settings)
    tokens = torch.tensor([[1, 2, 3]])
    assert torch.equal(*(LanguageModel(VOCABULARY, str(each))(tokens) for each in (llama, folder)))
    assert "built-in" in caplog.text and not download.called


def test_parts_of_a_configuration_are_checked_too_and_built_in_choices_stay(tmp_path: Path) -> None:
    import transformers

    text = {"attn_implementation": KERNEL, "experts_implementation": "sonicmoe", "hidden_size": 32}
    (file := tmp_path / "config.json").write_text(json.dumps({"model_type": "gemma3", "text_config": text}))
    part = plain_config(transformers, str(tmp_path)).text_config
    assert (part._attn_implementation, part._experts_implementation, part.hidden_size) == (None, None, 32)
    change(file, attn_implementation="eager")
    found = plain_config(transformers, str(tmp_path), num_labels=5)
    assert (found._attn_implementation, found.num_labels) == ("eager", 5)
    change(file, text_config={"quantization_config": {"quant_method": "mxfp4"}})
    with pytest.raises(ValueError, match="quantization_config"):
        plain_config(transformers, str(tmp_path))


def test_quantized_models_and_adapters_are_refused(folder: Path, llama: Path) -> None:
    change(folder / "config.json", quantization_config={"quant_method": "eetq"})
    with pytest.raises(ConfigError, match=r"model\.parameters\.pretrained .*quantization_config"):
        LanguageModel(VOCABULARY, str(folder))
    (folder / "config.json").unlink()
    (folder / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": str(llama)}))
    with pytest.raises(ConfigError, match=r"model\.parameters\.pretrained .*adapter_config"):
        LanguageModel(VOCABULARY, str(folder))


@pytest.mark.parametrize("by_index", [True, False])
def test_no_file_leads_to_pickled_weights(by_index: bool, folder: Path) -> None:
    weights = load_file(folder / "model.safetensors")
    torch.save(weights, folder / "adapter_model.bin")
    (folder / "model.safetensors").unlink()
    if by_index:
        index = {"metadata": {}, "weight_map": dict.fromkeys(weights, "adapter_model.bin")}
        (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    else:
        change(folder / "config.json", transformers_weights="adapter_model.bin")
    with pytest.raises(ConfigError, match=r"model\.parameters\.pretrained"):
        LanguageModel(VOCABULARY, str(folder))


@pytest.mark.slow
def test_classes_and_generate_of_a_model_are_not_imported(folder: Path) -> None:
    (folder / "custom_generate").mkdir()
    for name in ("own.py", "custom_generate/generate.py"):
        (folder / name).write_text(f"open({str(folder / 'ran')!r}, 'w').close()")
    change(folder / "config.json", auto_map={"AutoConfig": "own.Config", "AutoModelForCausalLM": "own.Model"})
    change(folder / "tokenizer_config.json", auto_map={"AutoTokenizer": ["own.Tokenizer", "own.Tokenizer"]})
    ChatTemplate(str(folder))
    LanguageModel(VOCABULARY, str(folder)).continued([[1, 2]], 2, ())
    assert not (folder / "ran").exists()


def test_constructors_get_no_kernel_but_the_users_program_does(
    llama: Path, download: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    import peft
    import transformers

    for kind in (transformers.LlamaForCausalLM, peft.LoraModel):

        def made(*arguments: Any, usual: Any = kind.__init__, **keywords: Any) -> None:
            ask_for_kernel()
            usual(*arguments, **keywords)

        monkeypatch.setattr(kind, "__init__", made)
    LanguageModel(VOCABULARY, str(llama))
    assert not download.called
    ask_for_kernel()
    assert download.called


def test_bitsandbytes_gets_no_kernel(download: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    of_apple = Mock(side_effect=ask_for_kernel)
    monkeypatch.setitem(sys.modules, "bitsandbytes.backends.mps.ops", SimpleNamespace(_get_kernel=of_apple))
    monkeypatch.setattr(quantized, "import_module", lambda name: ask_for_kernel() or Mock())
    monkeypatch.delitem(sys.modules, "bitsandbytes", raising=False)
    quantized._functions()
    assert of_apple.called and not download.called


@pytest.mark.parametrize("version", ["4.57.1", "5.2.9", "5.0.0rc1"])
def test_unsafe_versions_of_transformers_are_refused(
    version: str, llama: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.modules["transformers"], "__version__", version)
    for load in (lambda: LanguageModel(VOCABULARY, str(llama)), lambda: ChatTemplate(str(llama))):
        with pytest.raises(MissingPackage, match=r"pip install 'transformers>=5\.3'"):
            load()
