"""Pretrained transformers by name, with adapters. Frozen weights are in no vector, so only trained ones are sent.

Weights are read from safetensors only, and no code that comes with a model is run. Examples are rows of tokens, as made
by data/tokens.py. Parameters have the names under which the package `peft` saves adapters.
"""

import math
import shutil
import sys
import warnings
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.bounds import choose
from p2pfl.data.dataset import Dataset
from p2pfl.data.tokens import PADDING, has_tokenizer, import_transformers, open_tokenizer
from p2pfl.errors import ConfigError, require, unknown
from p2pfl.learn.models.adapters import Adapters, linear_layers, saved_name
from p2pfl.learn.models.hub_code import plain_config, without_hub_code
from p2pfl.learn.models.packing import PackingProbe, in_own_rows, is_packed, places_of
from p2pfl.learn.models.quantized import QUANTIZED, quantize
from p2pfl.learn.models.saved_names import SavedNames
from p2pfl.learn.models.text_parts import has_position_table, longest_input, text_body, text_settings
from p2pfl.learn.models.usual_weights import USUAL_WEIGHTS
from p2pfl.system.declarations import signature_of

__all__ = [
    "ImageClassifier",
    "LanguageModel",
    "TextClassifier",
    "check_texts",
    "check_tokenizer",
    "load_language_model",
    "packing_notes",
    "write_pretrained",
]

_OF_TOKENIZERS = ("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "chat_template.jinja")
_TOGETHER = 32  # texts that a classifier evaluates at once
_ROWS = 4096  # of a data set that are checked at once


class _Pretrained(SavedNames):
    """Holds a model of `transformers`, with its adapters."""

    task: str | None = None
    """The type of task, as the package `peft` calls it. It has none for images."""

    def __init__(self, model: Any, adapters: Adapters, head: Sequence[str] = ()) -> None:
        """`head`: the names of layers that train as a whole, beside the adapters."""
        super().__init__()
        self.virtual = adapters.virtual
        self.positions = longest_input(model) - self.virtual
        self.longest = self.positions  # of an example that can be computed at all
        self.vocabulary = getattr(text_settings(model), "vocab_size", math.inf)
        self._settings: dict[str, Any] = {}
        if adapters.checkpointing:
            able = model.supports_gradient_checkpointing
            require(able, f"{model.name_or_path} does not support model.parameters.checkpointing; leave it out")
            enable = getattr(model, "activation_checkpointing_enable", None)  # its name in later versions
            (enable or model.gradient_checkpointing_enable)({"use_reentrant": False})
            model.disable_input_require_grads()  # only the reentrant kind needs them
        body = model.base_model
        if (text := text_body(model)) is not body:  # no text reaches the other parts, so they are not sent
            for weight in {*body.parameters()} - {*text.parameters()}:
                weight.requires_grad_(False)
        if adapters.rank:
            with without_hub_code():  # peft imports bitsandbytes
                model, self._settings = adapters.add_to(model)
            # peft 0.18 would take a name such as "dropout" for its own "lora_dropout", too
            saved = [name for name in head if [*model.get_submodule(name).parameters()]]
            self._settings |= {"modules_to_save": saved} if saved else {}
        for layer in map(model.get_submodule, head):
            layer.requires_grad_()
            if adapters.base != "float32":
                layer.register_forward_pre_hook(_in_float32)
        if adapters.base in QUANTIZED:
            quantize(body, adapters.base)
        for tensor in (*(each for each in model.parameters() if each.requires_grad), *model.buffers()):
            if tensor.is_floating_point():
                tensor.data = tensor.data.float()
        self.base_model = nn.ModuleDict({"model": model})  # gives the parameters peft's names

    @property
    def model(self) -> Any:
        """The model with its adapters, which can generate text."""
        return self.base_model["model"]

    def saved_name(self, name: str) -> str:
        """The name of a tensor in the files of peft, or in those of the pretrained model."""
        return saved_name(name)

    def adapter_config(self) -> dict[str, Any]:
        """The settings with which `PeftModel.from_pretrained` finds the places of the adapters; empty without any."""
        usage = {"task_type": self.task, "base_model_name_or_path": self.model.name_or_path, "inference_mode": True}
        return self._settings | usage if self._settings else {}

    def check_tokens(self, tokens: Tensor) -> None:
        """Raise ConfigError if rows in host memory have a token without an embedding, or too long an example."""
        name, highest = self.model.name_or_path, int(tokens.max())
        if highest >= self.vocabulary:
            raise ConfigError(
                f"data.tokenizer makes the token {highest}, but {name} knows only those below {self.vocabulary}; name "
                "the model's own tokenizer, and remove marks for images or sound from the texts"
            )
        if tokens.shape[1] > self.longest and (length := 1 + int(places_of(tokens).max())) > self.longest:
            raise ConfigError(
                f"data.window lets a text have {length} tokens, but {name} takes at most {self.longest}; shorten the "
                f"text, or train with a window of {self.longest}"
            )


def _in_float32(layer: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return inputs[0].float(), *inputs[1:]


def _adapters(**settings: Any) -> Adapters:
    """Check `model.parameters`, before anything is downloaded."""
    known = ("pretrained", *Adapters.__dataclass_fields__)
    for name in settings:
        if name not in known:
            raise unknown("model.parameters", name, known)
    adapters = Adapters(**settings)
    base, checkpointing = adapters.base, adapters.checkpointing
    choose("model.parameters.base", base, ("float32", "bfloat16", *QUANTIZED))
    frozen = adapters.rank > 0 or base == "float32"
    require(frozen, f"model.parameters.base is {base}, but with rank 0 no weight is frozen; leave one of them out")
    mixed = adapters.method == "ends" and base != "float32"
    require(not mixed, f"model.parameters.base is {base}, but the ends train in float32 like the rest; leave it out")
    field = "model.parameters.checkpointing"
    require(isinstance(checkpointing, bool), f"{field} is {checkpointing!r}; it must be true or false")
    require(not checkpointing or adapters.method != "prefix", f"{field} does not work with method prefix; leave it out")
    return adapters


def check_tokenizer(module: nn.Module, tokenizer: str) -> None:
    """Raise ConfigError if the data's tokenizer makes other tokens than a pretrained module was trained on.

    A model that comes without a tokenizer cannot be checked.
    """
    own = module.model.name_or_path if isinstance(module, _Pretrained) else tokenizer
    if tokenizer and own != tokenizer and has_tokenizer(own):
        sentence = f"data.tokenizer is {tokenizer!r}, which makes other tokens than {own} was trained on"
        same = open_tokenizer(own).get_vocab() == open_tokenizer(tokenizer).get_vocab()
        require(same, f"{sentence}; set it to {own!r}")


def check_texts(module: nn.Module, dataset: Dataset) -> None:
    """Raise ConfigError if a pretrained model cannot take all texts of a data set."""
    if isinstance(module, LanguageModel | TextClassifier):
        for tokens in _token_rows(dataset, targets=isinstance(module, LanguageModel)):
            module.check_tokens(tokens)


def packing_notes(module: nn.Module, dataset: Dataset) -> list[str]:
    """A note if the examples are packed, but the model cannot compute them so."""
    if not isinstance(module, LanguageModel) or module.packs or module.virtual:
        return []
    mixes = f"{module.model.name_or_path} cannot keep apart examples that share a row"
    return [f"{mixes}, so each is computed in a row of its own"] * any(map(is_packed, _token_rows(dataset)))


def _token_rows(dataset: Dataset, *, targets: bool = False) -> Iterator[Tensor]:
    """The inputs in parts, if they are rows of tokens; with `targets`, these too."""
    if dataset.store is None and dataset.x.dim() == 2 and not dataset.x.is_floating_point():
        for begin in range(0, len(dataset.x), _ROWS):
            x, y = dataset.batch(torch.arange(begin, min(begin + _ROWS, len(dataset.x))))
            yield from (x, y.reshape(-1, 1)) if targets else (x,)


class LanguageModel(_Pretrained):
    """A causal language model: predicts the next token at every position."""

    task = "CAUSAL_LM"

    def __init__(
        self, outputs: int, pretrained: str = USUAL_WEIGHTS["language-model"], rank: int = 8, **settings: Any
    ) -> None:
        """`pretrained`: a causal language model of the Hugging Face hub, or its folder. For the others, see `Adapters`.

        `outputs`, the size of the tokenizer, may exceed the model's vocabulary; see `check_texts`.
        """
        adapters = _adapters(rank=rank, **settings)
        model = _load("AutoModelForCausalLM", pretrained, adapters.base)
        super().__init__(model, adapters)
        nested = text_settings(model) is not model.config
        self._marks_text = nested and "token_type_ids" in signature_of(model.forward).parameters
        if not has_position_table(model):
            self.longest = math.inf
        self.packs = self._probed(torch.float32 if adapters.base == "float32" else torch.bfloat16)
        """Whether the model itself keeps apart the examples of a row."""

    def _probed(self, dtype: torch.dtype) -> bool:
        """Try the model, and return `packs`. Raises ConfigError if it looks ahead, which nothing can prevent."""
        modes = {layer: layer.training for layer in self.modules()}
        with torch.random.fork_rng(devices=[]), torch.no_grad():
            probe = PackingProbe(self.eval()._logits, int(self.vocabulary), dtype)
            causal, packs = probe.is_causal(), not self.virtual and probe.separates()  # each needs the learned tokens
        for layer, training in modes.items():
            layer.training = training
        sees = f"model.parameters.pretrained {self.model.name_or_path!r} sees the tokens that it should predict"
        require(causal, f"{sees}; name a causal language model, or set model.name to text-classifier")
        return packs

    def forward(self, tokens: Tensor) -> Tensor:
        """Logits (rows, vocabulary, positions) of the next tokens, in the shape that cross_entropy takes.

        Padding at the end of a row changes nothing, because no real token attends to it. Padding between tokens
        separates examples that share a row: each of them sees only itself. Positions that are padding in all rows
        are not computed, except in a training, whose last bits and random draws depend on the shape.
        """
        width, rows = tokens.shape[1], tokens.cpu()  # waits for a device, as the shapes depend on the tokens
        self.check_tokens(rows)
        packed = is_packed(rows)
        if not (self.training and (packed or width <= self.longest)):
            used = 1 + int(rows.ge(0).any(0).cumsum(0).argmax())
            tokens, rows = tokens[:, :used], rows[:, :used]
        if not packed:
            logits = self._logits(tokens)
        elif self.packs:
            logits = self._logits(tokens, position_ids=places_of(tokens))
        else:
            logits = in_own_rows(self._logits, rows, tokens.device, by_length=not self.virtual)
        if tokens.shape[1] < width:
            logits = functional.pad(logits, (0, 0, 0, width - tokens.shape[1]))
        return logits.float().transpose(1, 2)

    def _logits(self, tokens: Tensor, **inputs: Tensor) -> Tensor:
        if self._marks_text:  # with transformers 5.3, Gemma 3 trains only if it is told that no token is of an image
            inputs["token_type_ids"] = torch.zeros_like(tokens)
        logits: Tensor = self.model(tokens.clamp(min=0), use_cache=False, **inputs).logits
        return logits[:, -tokens.shape[1] :] if self.virtual else logits

    @property
    def ends(self) -> set[int]:
        """The tokens with which the model ends a text."""
        found = self.model.generation_config.eos_token_id
        return {found} if isinstance(found, int) else set(found or ())

    def continued(self, prompts: Sequence[Sequence[int]], most: int, ends: Collection[int]) -> list[list[int]]:
        """Continue each prompt by its most likely tokens, until there are `most` or all have come to one of `ends`."""
        width = max(map(len, prompts))
        tokens = torch.tensor([[PADDING] * (width - len(each)) + [*each] for each in prompts]).to(self.model.device)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Position ids are not supported")  # by peft, about those of `generate`
            found = self.model.generate(
                input_ids=tokens.clamp(min=0),
                attention_mask=tokens.ge(0).long(),
                max_new_tokens=most,
                eos_token_id=sorted(ends) or None,
                pad_token_id=min(ends, default=0),
                do_sample=False,
                num_beams=1,
                repetition_penalty=1.0,
                use_cache=True,
            )
        return [*found[:, width:].cpu().tolist()]


class TextClassifier(_Pretrained):
    """Classifies texts by a new last layer, which trains along with the adapters."""

    task = "SEQ_CLS"

    def __init__(
        self,
        outputs: int,
        pretrained: str = USUAL_WEIGHTS["text-classifier"],
        rank: int = 8,
        input_shape: Sequence[int] = (),
        **settings: Any,
    ) -> None:
        """`pretrained`: an encoder of the Hugging Face hub, or its folder. The others are as in LanguageModel."""
        adapters = _adapters(rank=rank, **settings)
        choose("model.parameters.method of a text-classifier", adapters.method, ("lora", "ia3"))
        model = _load("AutoModelForSequenceClassification", pretrained, adapters.base, num_labels=outputs)
        head = [name for name, _ in model.named_children() if name != model.base_model_prefix]
        super().__init__(model, adapters, head)
        self.padding = text_settings(self.model).pad_token_id
        most, window = self.positions, math.prod(input_shape)
        require(window <= most, f"data.window is {window}, but {pretrained} takes at most {most} tokens; lower it")
        require(
            self.padding is not None,
            f"{pretrained} has no padding token; set model.parameters.pretrained to an encoder",
        )

    def forward(self, tokens: Tensor) -> Tensor:
        """Logits (rows, classes). An evaluation takes texts of similar lengths together, so few tokens are padding."""
        rows = tokens.cpu()  # waits for a device, as the shapes depend on the tokens
        self.check_tokens(rows)
        lengths = rows.ge(0).sum(1)
        if self.training or len(tokens) <= _TOGETHER:
            return self._logits(tokens[:, : int(lengths.max())])
        order = tokens.ge(0).sum(1).argsort(stable=True)
        groups = zip(torch.split(order, _TOGETHER), torch.split(lengths.sort().values, _TOGETHER), strict=True)
        return torch.cat([self._logits(tokens[some, : int(sizes[-1])]) for some, sizes in groups])[order.argsort()]

    def _logits(self, tokens: Tensor) -> Tensor:
        present = tokens.ge(0)
        logits: Tensor = self.model(tokens.where(present, self.padding), attention_mask=present.long()).logits
        return logits


class ImageClassifier(_Pretrained):
    """Classifies images by a new last layer, which trains along with the adapters.

    It takes pixels from 0 to 1, and brings them to the channels, the size and the scale that the model was trained on.
    """

    def __init__(
        self,
        outputs: int,
        input_shape: Sequence[int],
        pretrained: str = USUAL_WEIGHTS["image-classifier"],
        rank: int = 8,
        **settings: Any,
    ) -> None:
        """`pretrained`: an image model of the Hugging Face hub, or its folder. The others are as in LanguageModel."""
        adapters = _adapters(rank=rank, **settings)
        choose("model.parameters.method of an image-classifier", adapters.method, ("lora",))
        needs = f"model image-classifier needs images (channels, height, width), not {tuple(input_shape)}"
        require(len(input_shape) == 3, f"{needs}; set model.name to mlp")
        model = _load("AutoModelForImageClassification", pretrained, adapters.base, num_labels=outputs)
        lacks = f"{pretrained} has no linear layer for adapters; set model.parameters.rank to 0, to train all of it"
        require(not rank or bool(linear_layers(model.base_model)), lacks)
        head = [name for name, _ in model.named_children() if name != model.base_model_prefix]
        super().__init__(model, adapters, head)
        vision = getattr(model.config, "vision_config", model.config)
        self.channels, size = getattr(vision, "num_channels", 3), getattr(vision, "image_size", None)
        channels = f"the images have {input_shape[0]} channels, but {pretrained} takes {self.channels}"
        require(input_shape[0] in (1, self.channels), f"{channels}; change data.colour")
        self.size = (size, size) if isinstance(size, int) else tuple(size or input_shape[1:])
        self.scale = _pixel_scale(pretrained)

    def forward(self, images: Tensor) -> Tensor:
        """Logits (rows, classes)."""
        if images.shape[2:] != self.size:
            images = functional.interpolate(images, self.size, mode="bilinear", antialias=True)
        mean, deviation = (_by_channel(images, each) for each in self.scale)
        logits: Tensor = self.model((images.expand(-1, self.channels, -1, -1) - mean) / deviation).logits
        return logits.float()


def _by_channel(images: Tensor, values: float | Sequence[float]) -> Tensor:
    """Numbers as (channels, 1, 1), made on the device of the images. A copy from the host would wait for it."""
    numbers = values if isinstance(values, Sequence) else [values]
    return torch.stack([images.new_full((1, 1), each) for each in numbers])


def _pixel_scale(name: str) -> tuple[Any, Any]:
    """The mean and the deviation of each channel, from the settings of a model's preprocessing. No code is loaded."""
    transformers = import_transformers("a pretrained model", "peft>=0.18")
    try:
        settings, _ = transformers.ImageProcessingMixin.get_image_processor_dict(name)
    except OSError as error:
        raise ConfigError(
            f"model.parameters.pretrained {name!r} has no preprocessor_config.json, so the scale of its pixels is not "
            "known; add this file, with image_mean and image_std"
        ) from error
    if not settings.get("do_normalize", True):
        return 0.0, 1.0
    return settings.get("image_mean", 0.0), settings.get("image_std", 1.0)


def load_language_model(name: str, field: str) -> Any:
    """A causal language model of `transformers`, without adapters. `field`: where its name was given."""
    return _load("AutoModelForCausalLM", name, "float32", field)


def write_pretrained(model: Any, folder: Path) -> None:
    """Save a model of `transformers`, with copies of the files of its tokenizer."""
    transformers = import_transformers("a pretrained model")
    with _quiet(transformers.utils.logging):
        model.save_pretrained(folder)
    for name in _OF_TOKENIZERS:
        try:
            found = transformers.utils.cached_file(model.name_or_path, name)
        except OSError:  # no model has all of them
            continue
        if found is not None:
            shutil.copyfile(found, folder / name)


def _load(kind: str, name: str, base: str, field: str = "model.parameters.pretrained", /, **settings: object) -> Any:
    """Load a pretrained model. `settings`: replace those of its configuration.

    Raises ConfigError if the name cannot be loaded, MissingPackage without a safe version of `transformers`.
    """
    transformers = import_transformers("a pretrained model", "peft>=0.18")
    try:
        with without_hub_code(), _quiet(transformers.utils.logging):
            module: nn.Module = getattr(transformers, kind).from_pretrained(
                name,
                config=plain_config(transformers, name, **settings),
                dtype=torch.float32 if base == "float32" else torch.bfloat16,
                use_safetensors=True,
                trust_remote_code=False,
                use_kernels=False,  # they are code from the hub
                ignore_mismatched_sizes=bool(settings),  # it may have other classes
            )
    except (OSError, ValueError) as error:
        reason = str(error).strip().splitlines()[0].rstrip(".")
        raise ConfigError(
            f"{field} {name!r} cannot be loaded ({reason}); name a model of the Hugging Face hub "
            "that has safetensors, or its folder"
        ) from error
    return module


@contextmanager
def _quiet(logging: Any) -> Iterator[None]:
    """Hides the table of new weights, and shows progress bars of downloads only in a terminal."""
    level, bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    if not sys.stderr.isatty():
        logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(level)
        if bars:
            logging.enable_progress_bar()
