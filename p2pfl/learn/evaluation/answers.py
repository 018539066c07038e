"""Measures the answers of a language model: the texts that it writes, and its choices among lettered options.

Each run of targets in a row is an answer; its prompt is what the example has before it (see data/text/instructions.py).
Texts are compared by exact match, and by the F1 of ROUGE without stemming. On ASCII its values are those of the package
`rouge-score`. That package drops all other letters; here they count.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import groupby, takewhile
from statistics import fmean
from string import ascii_uppercase
from typing import Any, NamedTuple

import torch
from torch import nn

from p2pfl.data.dataset import Shard
from p2pfl.data.specs import DataSpec
from p2pfl.data.tokens import PADDING, has_tokenizer, open_tokenizer
from p2pfl.errors import require
from p2pfl.learn.evaluation.metrics import warn_left_out
from p2pfl.learn.model import LOSSES, Model
from p2pfl.learn.models.pretrained import LanguageModel
from p2pfl.learn.specs import OF_ANSWERS

__all__ = ["OVERLAPS", "check_language_metrics", "measure_answers"]

_MAX_TOKENS = 4096  # in a batch of generated texts


class _Question(NamedTuple):
    prompt: list[int]
    answer: list[int]  # with the mark that ends it


def check_language_metrics(metrics: Sequence[str], data: DataSpec, model: Model) -> None:
    """Raise ConfigError for a metric of language models that the data or the model rule out."""
    module = model.module
    for metric in metrics:
        entropy = metric != "perplexity" or model.loss is LOSSES["cross_entropy"]
        require(entropy, "metrics.own 'perplexity' needs cross_entropy as model.loss; leave one of them out")
        if metric in OF_ANSWERS:
            needs = f"metrics.own {metric!r} needs"
            plain = bool(data.text) or data.source == "shakespeare"
            require(not plain, f"{needs} instructions with answers, but the data are plain texts; use perplexity")
            writes = isinstance(module, LanguageModel) and has_tokenizer(module.model.name_or_path)
            require(writes, f"{needs} a language-model that comes with its tokenizer.json; name one, or leave it out")


def measure_answers(metrics: Collection[str], module: nn.Module, shard: Shard, batch_size: int) -> dict[str, float]:
    """The mean of each metric over the answers in a shard, with the weights that the module has now."""
    assert isinstance(module, LanguageModel), "see check_language_metrics"
    tokenizer, questions = _tokenizer(module.model.name_or_path), [*_questions(shard)]
    found = {}
    if compared := [name for name in metrics if name in OVERLAPS]:
        pairs = [*_written(module, tokenizer, questions, shard.dataset.y.shape[1], batch_size)]
        found = {name: fmean(OVERLAPS[name](*pair) for pair in pairs) for name in compared}
    if "multiple_choice" in metrics:
        if hits := [hit for each in questions if (hit := _chooses_well(module, tokenizer, each)) is not None]:
            found["multiple_choice"] = fmean(hits)
        else:
            warn_left_out("metrics.own 'multiple_choice' found no example with choices")
    return found


@lru_cache(maxsize=4)
def _tokenizer(name: str) -> Any:
    return open_tokenizer(name)


def _questions(shard: Shard) -> Iterator[_Question]:
    for tokens, targets in zip(*(each.cpu().tolist() for each in shard.dataset.batch(shard.indices)), strict=True):
        begin = 0
        for place, token in enumerate(tokens):
            if token == PADDING:
                begin = place + 1
            elif targets[place] != PADDING and (place == 0 or targets[place - 1] == PADDING):
                yield _Question(tokens[begin : place + 1], [*takewhile(PADDING.__ne__, targets[place:])])


def _written(
    module: LanguageModel, tokenizer: Any, questions: Sequence[_Question], window: int, batch_size: int
) -> Iterator[tuple[str, str]]:
    """The model's answer to each question, with the right one. It is cut off at about twice that one's length."""
    special = {number for number, token in tokenizer.get_added_tokens_decoder().items() if token.special}
    ends = module.ends | (special & {each.answer[-1] for each in questions})
    size = max(1, min(batch_size, _MAX_TOKENS // window))
    # Padding would come between learned tokens and the text, or could lead beyond the model's last position.
    pads = not module.virtual and 2 * window <= module.positions
    by_length = sorted(questions, key=lambda each: len(each.prompt))
    for _, group in groupby(by_length, lambda each: pads or len(each.prompt)):
        alike = [*group]
        for batch in (alike[at : at + size] for at in range(0, len(alike), size)):
            limits = [min(2 * len(each.answer) + 8, window + 1 - len(each.prompt)) for each in batch]
            said = module.continued([each.prompt for each in batch], max(limits), ends)
            for question, tokens, limit in zip(batch, said, limits, strict=True):
                yield _text(tokenizer, tokens[:limit], ends), _text(tokenizer, question.answer, ends)


def _text(tokenizer: Any, tokens: Sequence[int], ends: Collection[int]) -> str:
    return str(tokenizer.decode([*takewhile(lambda token: token not in ends, tokens)]))


def _chooses_well(module: LanguageModel, tokenizer: Any, question: _Question) -> bool | None:
    """Whether the right letter is the most likely of those offered; None if the question offers none."""
    listed = "".join(re.findall(r"^([A-Z])\. ", tokenizer.decode(question.prompt), re.MULTILINE))
    letters = [*takewhile(listed[listed.rfind("A") :].__contains__, ascii_uppercase)]
    right = _text(tokenizer, question.answer, module.ends).strip().rpartition("\n")[2]
    places = [at for at, token in enumerate(question.answer) if tokenizer.decode([token]).strip() == right]
    if len(letters) < 2 or right not in letters or not places:
        return None
    spelt = tokenizer.id_to_token(question.answer[places[-1]])  # with a space before it, in some templates
    options = [tokenizer.token_to_id(spelt.replace(right, letter)) for letter in letters]
    seen = torch.tensor([question.prompt + question.answer[: places[-1]]]).to(module.model.device)
    return letters[int(module(seen)[0, :, -1].cpu()[options].argmax())] == right


def _words(text: str) -> list[str]:
    return re.findall(r"[^\W_]+", text.casefold())


def _exact_match(said: str, right: str) -> float:
    return float(said.split() == right.split())


def _rouge_n(n: int, said: str, right: str) -> float:
    """By the runs of n words that both texts have."""
    one, other = (
        Counter(tuple(words[at : at + n]) for at in range(len(words) - n + 1)) for words in map(_words, (said, right))
    )
    return 2 * (one & other).total() / max(1, one.total() + other.total())


def _rouge_l(said: str, right: str) -> float:
    """By the longest common subsequence of words."""
    one, other = _words(said), _words(right)
    lengths = [0] * (len(other) + 1)
    for word in one:
        before, lengths = lengths, [0]
        for at, each in enumerate(other):
            lengths.append(before[at] + 1 if word == each else max(before[at + 1], lengths[at]))
    return 2 * lengths[-1] / max(1, len(one) + len(other))


OVERLAPS: Mapping[str, Callable[[str, str], float]] = {
    "exact_match": _exact_match,
    "rouge_1": lambda said, right: _rouge_n(1, said, right),
    "rouge_2": lambda said, right: _rouge_n(2, said, right),
    "rouge_l": _rouge_l,
}
