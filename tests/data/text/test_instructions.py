"""Instructions with answers: the forms in which people save them, and their rows of tokens."""

import gzip
import json
from pathlib import Path
from typing import Any

import polars
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.data.arrays.streams import Given
from p2pfl.data.dataset import Dataset
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.data.text.conversations import Columns
from p2pfl.data.tokens import PADDING
from p2pfl.errors import ConfigError
from tests.learn.kit import SPECIAL, WORDS, save_chat_template, save_tokenizer

PAIR = [{"role": "user", "content": "to be"}, {"role": "assistant", "content": "or not"}]


@pytest.fixture(scope="module")
def words(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(save_chat_template(save_tokenizer(tmp_path_factory.mktemp("words"))))


def numbers(text: str) -> list[int]:
    return [PADDING if word == "_" else len(SPECIAL) + WORDS.index(word) for word in text.split()]


def loaded(source: Path, words: str, **settings: Any) -> Dataset:
    return load_dataset(DataSpec(source=str(source), task="language", tokenizer=words, **{"window": 6} | settings))


def lines(path: Path, *records: object) -> Path:
    path.write_text("\n".join(json.dumps(record) for record in records))
    return path


def test_only_answers_and_their_ends_are_targets(words: str, tmp_path: Path) -> None:
    found = loaded(lines(tmp_path / "chats.jsonl", *[{"messages": PAIR}] * 4), words)
    assert found.x[0].tolist() == numbers("question to be is or not")
    assert found.y[0].tolist() == numbers("_ _ _ or not mind")
    assert (len(found.train_indices), len(found.test_indices)) == (3, 1)


def test_all_answers_of_a_conversation_are_targets(words: str, tmp_path: Path) -> None:
    longer = [*PAIR, {"role": "user", "content": "that"}, {"role": "assistant", "content": "in"}]
    found = loaded(lines(tmp_path / "chats.jsonl", *[{"messages": longer}] * 3), words, window=12)
    assert found.x[0].tolist() == numbers("question to be is or not mind question that is in _")
    assert found.y[0].tolist() == numbers("_ _ _ or not mind _ _ _ in mind _")


def test_short_examples_share_a_row_but_not_with_another_id(words: str, tmp_path: Path) -> None:
    records = [{"prompt": "to", "answer": "be", "who": who} for who in (1, 2, 1, 1, 2, 2)]
    found = loaded(lines(tmp_path / "pairs.jsonl", *records), words, window=9, group="who", test_share=0.5)
    assert found.x.tolist()[:2] == [numbers("question to is be _ question to is be")] * 2
    assert found.y.tolist()[:2] == [numbers("_ _ be mind _ _ _ be mind")] * 2
    assert found.groups is not None
    assert (found.groups.tolist(), found.group_names) == ([0, 1, 0, 1], ("1", "2"))
    assert "6 examples fill 4 rows of 9 tokens" in found.notes


@pytest.mark.slow
@given(st.lists(st.lists(st.sampled_from(WORDS[:4]), min_size=1, max_size=9), min_size=3, max_size=9))
def test_packing_loses_no_answer(words: str, answers: list[list[str]]) -> None:
    records = [{"prompt": "that", "answer": " ".join(answer)} for answer in answers]
    spec = DataSpec(task="language", tokenizer=words, window=13)
    try:
        found = load_dataset(spec, given=Given(records, "./mine.py:chats"))
    except ConfigError as error:  # too few rows
        assert "leaves" in str(error)
        return
    targets = [token for token in found.y.flatten().tolist() if token != PADDING]
    assert targets == [token for answer in answers for token in numbers(" ".join([*answer, "mind"]))]


def test_long_examples_are_cut_with_a_note(words: str, tmp_path: Path) -> None:
    records = [{"prompt": "to", "answer": "be"}] * 3
    records += [{"prompt": "to", "answer": "be or not to"}, {"prompt": "to be or not to be", "answer": "that"}]
    found = loaded(lines(tmp_path / "pairs.jsonl", *records), words, window=4)
    assert found.y[3].tolist() == numbers("_ _ be or")
    expected = (
        "2 of 5 examples are longer than data.window (4 tokens) and are cut off; 1 of them lose their whole answer"
    )
    assert any(expected in note for note in found.notes)
    with pytest.raises(ConfigError, match=r"all answers begin after the first 2 tokens; raise data.window"):
        loaded(tmp_path / "pairs.jsonl", words, window=2)


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({"messages": PAIR}, PAIR),
        ({"messages": json.dumps(PAIR)}, PAIR),
        ({"conversations": [{"from": "human", "value": "to be"}, {"from": "gpt", "value": "or not"}]}, PAIR),
        ({"messages": [{"role": "user", "content": [{"type": "text", "text": "to be"}]}, PAIR[1]]}, PAIR),
        ({"Prompt": "to be", "Completion": "or not"}, PAIR),
        ({"prompt": PAIR[:1], "completion": PAIR[1:]}, PAIR),
        ({"instruction": "to be", "input": "", "output": "or not"}, PAIR),
        ({"instruction": "to", "input": "be", "output": "or"}, [("user", "to\n\nbe"), ("assistant", "or")]),
        ({"context": "be", "question": "to", "response": 5}, [("user", "to\n\nbe"), ("assistant", "5")]),
        ({"input": "to be", "output": "or not"}, PAIR),
        (
            {"system": "in", "prompt": "to", "answer": "be"},
            [("system", "in"), ("user", "to"), ("assistant", "be")],
        ),
        ({"question": "to", "choices": ["be", "or"], "answer": 1}, [("user", "to\nA. be\nB. or"), ("assistant", "B")]),
        (
            {"question": "to", "choices": {"text": ["be", "or"], "label": ["1", "2"]}, "answerKey": "1"},
            [("user", "to\nA. be\nB. or"), ("assistant", "A")],
        ),
        (
            {"question": "to", "options": '["be", "or"]', "answer": "or"},
            [("user", "to\nA. be\nB. or"), ("assistant", "B")],
        ),
    ],
)
def test_forms_in_which_people_save_instructions(record: dict[str, Any], expected: list[Any]) -> None:
    messages = [
        dict(zip(("role", "content"), each, strict=True)) if isinstance(each, tuple) else each for each in expected
    ]
    assert Columns("file", record).conversation(record, 1) == messages


@pytest.mark.slow
def test_kinds_of_files(words: str, tmp_path: Path) -> None:
    records = [{"prompt": "to be", "answer": "or not"}] * 5
    frame = polars.DataFrame(records)
    (tmp_path / "a.json").write_text(json.dumps(records, indent=1))
    (tmp_path / "b.json").write_text(json.dumps({"version": 1, "data": records}))
    lines(tmp_path / "c.json", *records)
    (tmp_path / "d.jsonl.gz").write_bytes(gzip.compress((tmp_path / "c.json").read_bytes()))
    frame.write_csv(tmp_path / "e.csv")
    frame.write_parquet(tmp_path / "f.parquet")
    polars.DataFrame([{"messages": PAIR}] * 5).write_parquet(tmp_path / "g.parquet")
    for file in sorted(tmp_path.iterdir()):
        found = loaded(file, words)
        assert found.x.tolist() == [numbers("question to be is or not")] * 5, file


def test_a_folder_has_files_for_both_parts(words: str, tmp_path: Path) -> None:
    records = [{"prompt": "to be", "answer": "or not"}] * 2
    (tmp_path / "data").mkdir()
    lines(tmp_path / "data" / "train-00000-of-00002.jsonl", *records)
    lines(tmp_path / "data" / "train-00001-of-00002.jsonl", *records)
    lines(tmp_path / "data" / "test-00000-of-00001.jsonl", records[0])
    (tmp_path / "dataset_infos.json").write_text("{}")
    found = loaded(tmp_path, words)
    assert (found.train_indices.tolist(), found.test_indices.tolist()) == ([0, 1, 2, 3], [4])


@pytest.mark.parametrize(
    ("records", "message"),
    [
        ([{"text": "to be"}], r"has text; instructions need a column messages, or the columns prompt and answer"),
        (
            [{"prompt": "to be", "text": ""}],
            r"has a prompt \(prompt\) but not an answer; call that column one of output",
        ),
        ([{"answer": "to be"}], r"has an answer \(answer\) but not a prompt"),
        ([{"prompt": "to", "answer": ""}], r"example 1 has no prompt or no answer; complete it, or set data.missing"),
        ([{"messages": PAIR[:1]}], r"example 1 has no prompt or no answer"),
        ([{"messages": "to be"}], r"example 1 has .* where a list belongs"),
        ([{"messages": ["to be"]}], r"example 1 has a message that is not an object with role and content"),
        ([{"messages": [{"role": "user"}]}], r"example 1 has a message of 'user' without a text"),
        ([{"question": "to", "choices": ["be", "or"], "answer": "in"}], r"answer is none of its choices"),
        ([5], r"line 1 is not an object"),
        ([], r"has no examples"),
    ],
)
def test_mistakes_get_one_sentence(words: str, tmp_path: Path, records: list[object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        loaded(lines(tmp_path / "file.jsonl", *records), words)


def test_mistakes_in_files_and_tokenizers(words: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"there is no file or folder"):
        loaded(tmp_path / "none.jsonl", words)
    (tmp_path / "bad.jsonl").write_text('{"prompt": "to", "answer": "be"}\n{"prompt"')
    with pytest.raises(ConfigError, match=r"bad.jsonl, line 2 is not JSON"):
        loaded(tmp_path / "bad.jsonl", words)
    pairs = lines(tmp_path / "pairs.jsonl", *[{"prompt": "to", "answer": "be"}] * 5)
    with pytest.raises(ConfigError, match=r"data.group is 'who', but .* has no such column; it has prompt, answer"):
        loaded(pairs, words, group="who")
    plain = save_tokenizer(tmp_path / "plain")
    (plain / "tokenizer_config.json").write_text('{"tokenizer_class": "PreTrainedTokenizerFast"}')
    with pytest.raises(ConfigError, match=r"has no chat template; name a model that was tuned for chats"):
        loaded(pairs, str(plain))
    picky = save_chat_template(save_tokenizer(tmp_path / "picky"))
    (picky / "chat_template.jinja").write_text("{{ raise_exception('no system role') }}")
    with pytest.raises(ConfigError, match=r"example 1 does not suit the chat template of .*no system role"):
        loaded(pairs, str(picky))


@pytest.mark.slow
def test_records_in_memory(words: str) -> None:
    records = [{"prompt": "to be", "answer": "or not"}] * 3
    spec = DataSpec(task="language", tokenizer=words, window=6)
    for value in (records, polars.DataFrame(records), polars.DataFrame(records).to_pandas()):
        assert len(load_dataset(spec, given=Given(value, "./mine.py:chats")).x) == 3
    parts = load_dataset(spec, given=Given((records, records[:1]), "./mine.py:chats"))
    assert parts.test_indices.tolist() == [3]
    with pytest.raises(ConfigError, match=r"gives a int; instructions are a list of dicts"):
        load_dataset(spec, given=Given(5, "./mine.py:chats"))


@pytest.mark.slow
@pytest.mark.parametrize("text", ["to be\nor, not\nto be\n", "to\nbe\nor\nnot\n", "to be or not to be"])
def test_plain_text_with_a_tokenizer_gets_advice_that_works(words: str, tmp_path: Path, text: str) -> None:
    (tmp_path / "plain.txt").write_text(text)
    with pytest.raises(ConfigError, match=r"data.tokenizer.*plain.txt.*\.jsonl.*data.text"):
        loaded(tmp_path / "plain.txt", words)
    assert len(loaded(lines(tmp_path / "plain.jsonl", *[{"text": text}] * 5), words, text="text").train) >= 4


def test_a_txt_file_may_be_a_table_of_instructions(words: str, tmp_path: Path) -> None:
    (tmp_path / "pairs.txt").write_text("prompt\tanswer\n" + "to be\tor not\n" * 5)
    pairs = lines(tmp_path / "pairs.jsonl", *[{"prompt": "to be", "answer": "or not"}] * 5)
    assert loaded(tmp_path / "pairs.txt", words).y.equal(loaded(pairs, words).y)
