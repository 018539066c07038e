"""The metrics of language models, against other implementations and in a whole course."""

import json
import math
import random
import shutil
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
import torch

from p2pfl.cli.main import main
from p2pfl.data.arrays.streams import Given
from p2pfl.data.generated.bookings import bookings
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.data.tokens import open_tokenizer
from p2pfl.errors import ConfigError
from p2pfl.learn.evaluation.answers import OVERLAPS, check_language_metrics, measure_answers
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.model_building import build_model
from p2pfl.learn.specs import ModelSpec
from p2pfl.rounds.stopping import Goal
from tests.learn.kit import VOCABULARY, save_language_model

pytestmark = pytest.mark.slow
SIGNS = "$?!\n. ABCabcdefg"


@pytest.fixture(scope="module")
def speller(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A model with a token for each sign. "!" begins an answer, and "$" ends it."""
    from tokenizers import Tokenizer, decoders, models

    folder = save_language_model(tmp_path_factory.mktemp("speller"))
    assert len(SIGNS) <= VOCABULARY
    tokenizer = Tokenizer(models.BPE({sign: at for at, sign in enumerate(SIGNS)}, []))
    tokenizer.decoder = decoders.Fuse()
    tokenizer.add_special_tokens(["$"])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "generation_config.json").write_text('{"eos_token_id": 0}')
    (folder / "tokenizer_config.json").write_text('{"tokenizer_class": "PreTrainedTokenizerFast"}')
    (folder / "chat_template.jinja").write_text(
        "{% for m in messages %}{{ '!' + m.content + '$' if m.role == 'assistant' else '?' + m.content }}{% endfor %}"
        "{% if add_generation_prompt %}!{% endif %}"
    )
    return str(folder)


def prepared(speller: str, records: list[Any], method: str = "lora") -> Any:
    spec = DataSpec(task="language", tokenizer=speller, window=48)
    data = load_dataset(spec, given=Given((records * 9, records), "records"))
    parameters = {"pretrained": speller, "method": method}
    return build_model(ModelSpec("language-model", parameters=parameters), data, 0), data.test


def following(module: Any, tokens: list[int]) -> torch.Tensor:
    return module.eval()(torch.tensor([tokens]))[0, :, -1]


def test_rouge_is_that_of_the_reference_package() -> None:
    from rouge_score.rouge_scorer import RougeScorer

    scorer, rng = RougeScorer(["rouge1", "rouge2", "rougeL"]), random.Random(0)
    for _ in range(200):
        said, right = ("".join(rng.choices("aAb1   ,_", k=rng.randrange(30))) for _ in range(2))
        for name, score in scorer.score(right, said).items():
            assert OVERLAPS[f"rouge_{name[-1].lower()}"](said, right) == pytest.approx(score.fmeasure)
    assert OVERLAPS["rouge_l"]("Добрый день", "добрый вечер") == 0.5
    assert [OVERLAPS["exact_match"](said, "a b") for said in (" a  b\n", "A b", "a b c")] == [1, 0, 0]


@pytest.mark.parametrize("method", ["lora", "prefix", "prompt"])
def test_answers_are_those_of_one_token_after_the_other(
    method: str, speller: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pairs = {"a": "b", "c": "d", "ef g": "a", "gabba fed": "c"}
    model, shard = prepared(speller, [{"prompt": one, "answer": other} for one, other in pairs.items()], method)
    compared: list[tuple[str, str]] = []
    monkeypatch.setitem(OVERLAPS, "rouge_1", lambda *pair: compared.append(pair) or 0)
    evaluate(model.initial, model, shard, own=["rouge_1"])
    tokenizer = open_tokenizer(speller)
    for (prompt, answer), found in zip(pairs.items(), compared, strict=True):
        tokens, said = tokenizer.encode(f"?{prompt}!").ids, []
        while len(said) < 12 and 0 not in said:
            said.append(int(following(model.module, tokens + said).argmax()))
        assert found == (tokenizer.decode(said), answer)


def test_a_model_learns_to_stop_at_the_next_speakers_mark(speller: str, tmp_path: Path) -> None:
    folder = shutil.copytree(speller, tmp_path / "open")
    template = folder / "chat_template.jinja"
    template.write_text(template.read_text().replace(" + '$'", ""))
    (folder / "generation_config.json").write_text('{"eos_token_id": [0, 1]}')
    model, shard = prepared(str(folder), [{"prompt": "a", "answer": "bc"}, {"prompt": "d", "answer": "e"}])
    module = model.module.eval().requires_grad_()
    tokens, targets = shard.dataset.batch(shard.indices)
    optimizer = torch.optim.Adam(module.parameters(), 0.01)
    for _ in range(60):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(module(tokens), targets.long()).backward()
        optimizer.step()
    assert module.continued([[*map(SIGNS.index, "?a!")]], 9, module.ends) == [[*map(SIGNS.index, "bc?")]]
    assert measure_answers(["exact_match"], module, shard, 2) == {"exact_match": 1}


def test_the_choice_is_the_most_likely_letter_among_those_offered(speller: str) -> None:
    rng = random.Random(0)
    records: list[Any] = [
        {"question": rng.choice("abc"), "choices": rng.sample("defg", 2 + at % 2), "answer": rng.randrange(2)}
        for at in range(31)
    ]
    model, shard = prepared(speller, records)
    hits = []
    for each in records:
        listed = "".join(f"\n{letter}. {text}" for letter, text in zip("ABC", each["choices"], strict=False))
        logits = following(model.module, [*map(SIGNS.index, f"?{each['question']}{listed}!")])
        hits.append(int(logits[SIGNS.index("A") :][: len(each["choices"])].argmax()) == each["answer"])
    assert 0 < evaluate(model.initial, model, shard, own=["multiple_choice"]).own["multiple_choice"] == fmean(hits) < 1


@pytest.mark.smoke
def test_metrics_that_the_data_rule_out(speller: str) -> None:
    model, shard = prepared(speller, [{"prompt": "abc def", "answer": "A"}])
    assert evaluate(model.initial, model, shard, own=["multiple_choice"]).own == {}
    with pytest.raises(ConfigError, match="'rouge_l' needs instructions"):
        check_language_metrics(["perplexity", "rouge_l"], DataSpec(text="note", tokenizer=speller), model)


def test_a_course_learns_to_answer(
    speller: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def measured(*options: str) -> Any:
        capsys.readouterr()
        assert main(["evaluate", str(*Path("runs").glob("*/")), "--json", *options]) == 0
        return json.loads(capsys.readouterr().out)["metrics"]

    monkeypatch.chdir(tmp_path)
    Path("pairs.csv").write_text("prompt,answer\n" + "a,b c\ndd,e\n" * 10)
    Path("new.csv").write_text("prompt,answer\n" + "a,b c\ndd,f\n" * 4)
    Path("course.toml").write_text(f"""
        course = {{name = "fedavg", rounds = 2}}
        topology.n = 3
        data = {{source = "pairs.csv", task = "language", tokenizer = "{speller}", window = 12}}
        model.name = "language-model"
        model.parameters = {{pretrained = "{speller}", modules = "v_proj, down_proj", base = "int8"}}
        train = {{optimizer = "AdamW", lr = 0.03, steps = 20}}
        metrics.own = ["perplexity", "exact_match"]
    """)
    assert main(["simulate", "course.toml"]) == 0
    assert "exact_match" in next(Path("runs").glob("*/metrics.jsonl")).read_text()
    before, after = measured("--untrained"), measured()
    assert (before["exact_match"], after["exact_match"]) == (0, 1)
    assert after["perplexity"] == pytest.approx(math.exp(after["loss"]))
    assert Goal("perplexity").merit(after) > Goal("perplexity").merit(before)
    assert measured("--data", "new.csv", "--metrics", "rouge_l")["rouge_l"] == 0.5


@pytest.mark.smoke
def test_the_bookings_for_testing_have_other_names(speller: str) -> None:
    train, test = ({each["answer"].split(",")[0] for each in part} for part in bookings())
    assert train.isdisjoint(test)
    found = load_dataset(DataSpec("bookings", task="language", tokenizer=speller, group="restaurant"))
    assert len(found.group_names) == 4
