"""Chats reach the model as its template renders them, and all that does not is named."""

import csv
import gzip
import json
from collections.abc import Callable
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from typing import Any

import polars
import pytest

from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.data.text.chat_example import describe_chat
from p2pfl.data.text.examples import ExampleReader
from p2pfl.data.text.instructions import read_instructions
from p2pfl.errors import ConfigError

FULL = (
    "{% if tools %}<tools>{{ tools | tojson }}</s>{% endif %}"
    "{% for m in messages %}<{{ m.role }}>{{ m.name }}{% if m.role == 'assistant' %}{% generation %}"
    "{{ m.reasoning_content }}{{ m.content }}"
    "{% for call in m.tool_calls %}{{ call.function.name }}{{ call.function.arguments | tojson }}{% endfor %}</s>"
    "{% endgeneration %}{% else %}{{ m.content }}</s>{% endif %}{{ '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)
PLAIN = (
    "{% for m in messages if m.role != 'system' %}<{{ m.role }}>{{ m.content }}</s>{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)
CHANGING = {
    "only the last answer thinks": FULL.replace("{{ m.reasoning_content }}", "{{ '<think></think>' if loop.last }}"),
    "the last answer ends otherwise": FULL.replace(
        "{% endfor %}</s>", "{% endfor %}{{ '</z>' if loop.last else '</s>' }}"
    ),
    "the prompt has more than the chat": FULL.replace("{% else %}", "{% else %}{{ 'Be kind. ' if loop.last }}"),
    "the beginning changes": "{{ messages | length }}" + FULL,
}


def turn(role: str, content: Any, **more: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **more}


def call(arguments: Any) -> list[dict[str, Any]]:
    return [{"type": "function", "function": {"name": "count", "arguments": arguments}}]


COUNT = {"name": "count", "description": "Counts."}
TOOLS = [{"type": "function", "function": COUNT}]
ASK, SAY, RESULT = turn("user", "pears?"), turn("assistant", "nine"), turn("tool", "9")
CALLING = [ASK, turn("assistant", "", tool_calls=call({"of": "pears"})), RESULT, SAY]
WRITTEN_CALL = {"name": "count", "arguments": '{"of": "pears"}'}
SHARED = [("human", "pears?"), ("function_call", json.dumps(WRITTEN_CALL)), ("observation", "9"), ("gpt", "nine")]
THOUGHT = [ASK, SAY | {"reasoning_content": "hm"}]


class Bench:
    """A tokenizer of bytes with a template, and a file for it."""

    def __init__(self, folder: Path, template: str = FULL) -> None:
        from tokenizers import Tokenizer, decoders, models, pre_tokenizers
        from transformers import PreTrainedTokenizerFast

        letters = sorted(pre_tokenizers.ByteLevel.alphabet())
        plain = Tokenizer(models.BPE({letter: number for number, letter in enumerate(letters)}, []))
        plain.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        plain.decoder = decoders.ByteLevel()
        plain.add_special_tokens(["</s>", "</z>", "<assistant>", "</think>"])
        self.tokenizer: Any = PreTrainedTokenizerFast(tokenizer_object=plain, chat_template=template)
        self.tokenizer.save_pretrained(folder / "model")
        self.file = folder / "chats.jsonl"
        self.spec = DataSpec(source=str(self.file), task="language", tokenizer=str(folder / "model"), window=400)

    def write(self, *records: object) -> None:
        self.file.write_text("\n".join(map(json.dumps, records)))

    def answers(self, **settings: Any) -> list[str]:
        """The runs of targets."""
        targets = read_instructions(replace(self.spec, **settings)).y.flatten().tolist()
        return [self.tokenizer.decode([*run]) for kept, run in groupby(targets, lambda token: token >= 0) if kept]

    def notes(self, **settings: Any) -> list[str]:
        return list(read_instructions(replace(self.spec, **settings)).notes[1:])

    def rows(self, source: Path) -> list[Any]:
        found = read_instructions(replace(self.spec, source=str(source)))
        return [found.x.tolist(), found.y.tolist()]

    def require_as_template(self, messages: list[dict[str, Any]], tools: Any = None) -> None:
        (example,) = ExampleReader(self.spec).examples()
        right = self.tokenizer.apply_chat_template(messages, tools=tools, return_assistant_tokens_mask=True)
        assert example.tokens == right["input_ids"][:-1]  # without the line feed after the last answer
        assert example.answer == right["assistant_masks"][:-1]


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("record", "messages", "tools"),
    [
        ({"messages": CALLING, "tools": TOOLS}, CALLING, TOOLS),
        ({"messages": [ASK, turn("assistant", None, tool_calls=call('{"of": "pears"}')), RESULT, SAY]}, CALLING, None),
        (
            {"messages": [ASK, turn("assistant", "", tool_calls=call(json.dumps('{"of": "pears"}'))), RESULT, SAY]},
            CALLING,
            None,
        ),
        (
            {
                "messages": [ASK, turn("assistant", None, function_call=WRITTEN_CALL), turn("function", 9), SAY],
                "functions": [COUNT],
            },
            CALLING,
            TOOLS,
        ),
        (
            {
                "conversations": [{"from": who, "value": text} for who, text in SHARED],
                "tools": json.dumps([COUNT]),
                "system": "Count",
            },
            [turn("system", "Count"), *CALLING],
            TOOLS,
        ),
        (
            {"instruction": "pears?", "input": "", "output": "nine", "system": "Count", "history": [["figs?", "two"]]},
            [turn("system", "Count"), turn("user", "figs?"), turn("assistant", "two"), ASK, SAY],
            None,
        ),
        ({"system": "A", "messages": [turn("system", "B"), ASK, SAY]}, [turn("system", "A\n\nB"), ASK, SAY], None),
        ({"messages": [turn("User", "pears?", name="Ann"), SAY]}, [ASK | {"name": "Ann"}, SAY], None),
        ({"messages": [ASK, SAY | {"thinking": "hm"}]}, THOUGHT, None),
        ({"prompt": "pears?", "answer": "nine", "reasoning": "hm"}, THOUGHT, None),
        (
            {
                "messages": [
                    ASK,
                    turn("assistant", [{"type": "reasoning", "value": "hm"}, {"type": "text", "text": "nine"}]),
                ]
            },
            THOUGHT,
            None,
        ),
        ({"messages": [SAY, ASK, SAY]}, [SAY, ASK, SAY], None),
    ],
)
def test_tokens_and_targets_are_those_of_the_template(
    bench: Bench, record: object, messages: list[dict[str, Any]], tools: Any
) -> None:
    bench.write(record)
    bench.require_as_template(messages, tools)
    assert not bench.notes()


@pytest.mark.parametrize("kind", CHANGING)
def test_templates_that_change_earlier_turns(tmp_path: Path, kind: str) -> None:
    bench = Bench(tmp_path, CHANGING[kind])
    messages = [*CALLING, turn("user", "nine"), SAY, ASK, SAY]
    bench.write({"messages": messages})
    bench.require_as_template(messages)


def test_a_template_may_need_the_arguments_as_a_text(tmp_path: Path) -> None:
    bench = Bench(tmp_path, FULL.replace("call.function.arguments | tojson", "' ' + call.function.arguments"))
    bench.write({"messages": CALLING})
    assert bench.answers() == ['count {"of": "pears"}</s>', "nine</s>"]


def test_reasoning_that_a_template_cuts_off_is_named(tmp_path: Path) -> None:
    bench = Bench(tmp_path, PLAIN.replace("m.content", "m.content.split('</think>')[-1]"))
    bench.write({"messages": [ASK, turn("assistant", "<think>hm</think>nine")]})
    assert bench.answers() == ["nine</s>"]
    assert ["reasoning" in note for note in bench.notes()] == [True]


def test_an_answer_of_weight_0_is_only_seen(bench: Bench) -> None:
    wrong = turn("assistant", "five", weight=0)
    bench.write({"messages": [ASK, wrong, ASK, SAY | {"weight": 1}]}, {"messages": [ASK, wrong]})
    assert bench.answers() == ["nine</s>"]
    assert ["1 of 2" in note and "weight 0" in note for note in bench.notes()] == [True]
    assert describe_chat(bench.spec) == [
        "example 1: 41 tokens, of which 5 are trained on",
        "context | <user>pears?</s>\\n",
        "context | <assistant>five</s>\\n",
        "context | <user>pears?</s>\\n",
        "context | <assistant>",
        "trained | nine</s>",
    ]


def test_no_empty_answer_is_learnt(tmp_path: Path) -> None:
    bench = Bench(tmp_path, PLAIN)
    bench.write({"messages": CALLING}, {"messages": [ASK, turn("assistant", " "), ASK, SAY]})
    assert bench.answers() == ["nine</s>"] * 2
    assert any("1 of 2 examples have an empty answer" in note for note in bench.notes())
    bench.write({"messages": CALLING[:2]})
    with pytest.raises(ConfigError, match=r"tool_calls.*data.tokenizer"):
        bench.answers()
    bench.write({"messages": [ASK, turn("assistant", None)]}, {"prompt": "pears?", "answer": "nine"})
    with pytest.raises(ConfigError, match=r"example 1 .*data.missing"):
        bench.answers()
    assert any("1 of 2 examples have no prompt or no answer" in note for note in bench.notes(missing="drop"))


def test_one_note_names_all_that_is_lost(tmp_path: Path) -> None:
    bench = Bench(tmp_path, PLAIN)
    messages = [*CALLING, ASK | {"name": "secret"}, SAY | {"reasoning": "secret", "mood": "secret"}]
    others = {"id": "secret", "history": "secret", "Site": "secret", "dropped": "secret", "blank": None}
    bench.write({"messages": messages, "system": "secret", "tools": TOOLS, **others})
    (note,) = bench.notes(group="Site", drop=("dropped",))
    for name in "id", "history", "system messages", "tools", "tool_calls", "name", "reasoning_content", "mood":
        assert f" {name} (in 1)" in note
    assert note.count("(in 1)") == 8
    assert "secret" not in note


@pytest.mark.parametrize(
    ("message", "field"),
    [
        (SAY | {"weight": 0.5}, "weight"),
        (SAY | {"tool_calls": [{"arguments": {}}]}, "tool call"),
        (turn("assistant", [{"type": "image_url", "value": "a.png"}]), "content"),
    ],
)
def test_what_cannot_count_is_refused(bench: Bench, message: object, field: str) -> None:
    bench.write({"messages": [ASK, message]})
    with pytest.raises(ConfigError, match=f"example 1 .*{field}"):
        bench.answers()


def both_files(bench: Bench, *records: dict[str, Any]) -> list[str]:
    """JSON lines, and a CSV file as Python writes it."""
    bench.write(*records)
    with (path := bench.file.with_suffix(".csv")).open("w", newline="") as file:
        writer = csv.DictWriter(file, [*records[0]])
        writer.writeheader()
        writer.writerows(records)
    return [str(bench.file), str(path)]


def test_an_answer_with_two_meanings_gets_advice_that_works(bench: Bench) -> None:
    question = {"question": "1+1?", "choices": [2, 3, 4, 5]}
    for source in both_files(bench, question | {"answer": 2}):
        with pytest.raises(ConfigError, match=r"example 1: .*answer_index or answer_text"):
            bench.answers(source=source)
    for column, letter in ("answer_index", "C"), ("answer_text", "A"):
        for source in both_files(bench, question | {column: 2}):
            assert bench.answers(source=source) == [f"{letter}</s>"]


@pytest.mark.slow
@pytest.mark.parametrize(("other", "letters", "reading"), [(0, "CA", "index"), (5.0, "AD", "text")])
def test_other_examples_show_what_an_answer_means(bench: Bench, other: float, letters: str, reading: str) -> None:
    records = [{"question": "1+1?", "choices": ["2", "3", "4", "5"], "answer": answer} for answer in (2, other)]
    for source in both_files(bench, *records):
        assert bench.answers(source=source) == [f"{letter}</s>" for letter in letters]
        assert [reading in note for note in bench.notes(source=source)] == [True]
    with pytest.raises(ConfigError, match="answer_index"):
        read_instructions(replace(SiteSpec.of(bench.spec), apart=True))


@pytest.mark.slow
@pytest.mark.parametrize(
    "records",
    [
        [{"prompt": 0, "answer": answer} for answer in (0, "NA", "null", "007", "a\nb", "  indented ")],
        [{"prompt": [ASK], "completion": [SAY]}],
        [{"question": "?", "choices": {"text": [2, 3], "label": [1, 2]}, "answerKey": key} for key in (1, 2)],
        [{"question": "?", "options": [True, False], "answer": False}],
        [{"messages": CALLING, "tools": TOOLS, "history": [["a", "b"]]}],
    ],
)
def test_csv_and_json_agree(bench: Bench, records: list[dict[str, Any]]) -> None:
    one, other = map(Path, both_files(bench, *records))
    assert bench.rows(one) == bench.rows(other)


@pytest.mark.slow
def test_parquet_adds_no_arguments(bench: Bench) -> None:
    records = [{"messages": [ASK, turn("assistant", "", tool_calls=call({name: "x"}))]} for name in "ab"]
    bench.write(*records)
    polars.DataFrame(records).write_parquet(table := bench.file.with_suffix(".parquet"))
    assert bench.rows(table) == bench.rows(bench.file)


@pytest.mark.slow
def test_files_as_people_save_them(bench: Bench) -> None:
    records = [{"messages": [turn("user", "ä\u2028b\x85c\r\nd"), SAY]}] * 2
    bench.write(*records)
    right = bench.rows(bench.file)
    lines = "\n".join(json.dumps(record, ensure_ascii=False) for record in records)
    array = json.dumps(records, ensure_ascii=False, indent=1)
    ways: list[tuple[str, Callable[[str], bytes]]] = [
        ("a.jsonl", lambda text: text.replace("\n", "\r\n").encode("utf-8-sig")),
        ("a.json", lambda text: text.replace("\n", "\r").encode()),
        ("a.txt", lambda text: text.encode("utf-16")),
        ("a.csv", lambda text: f"\n{text}\n".replace("\n", "\n \n").encode()),
        ("a", lambda text: text.encode("utf-16-be")),
        ("a.gz", lambda text: gzip.compress(text.encode())),
    ]
    for name, save in ways:
        for text in lines, array:
            (file := bench.file.with_name(name)).write_bytes(save(text))
            assert bench.rows(file) == right, name


def test_every_file_of_a_folder_is_accounted_for(bench: Bench, tmp_path: Path) -> None:
    folder, linked = tmp_path / "data", tmp_path / "elsewhere"
    folder.mkdir()
    linked.mkdir()
    (folder / "train").symlink_to(linked)
    (linked / "loop").symlink_to(folder)
    for name in "train.jsonl", "train-00001", "train/a.json", "val.jsonl", "test.jsonl", "more.jsonl", "notes.md":
        (folder / name).write_text("" if name == "notes.md" else json.dumps({"messages": [ASK, SAY]}))
    reader = ExampleReader(replace(bench.spec, source=str(folder)))
    assert [*map(len, reader.parts)] == [3, 2]
    (note,) = reader.notes()
    assert "testing: test.jsonl and val.jsonl; not read: more.jsonl and notes.md" in note
    former = ExampleReader(replace(bench.spec, source=str(folder), reading=("plain-chats",)))
    assert [*map(len, former.parts)] == [1, 2]
    bench.write({part: [{"messages": [ASK, SAY]}] for part in ("train", "test", "val")})
    assert ["'val'" in note for note in bench.notes()] == [True]


def test_stored_runs_keep_their_reading(bench: Bench) -> None:
    """The expected values are those of release 0.5.0."""
    bench.write({"messages": [*CALLING[:3], SAY | {"weight": 0}], "system": "Count", "tools": TOOLS})
    assert bench.answers(reading=("plain-chats",)) == ["</s>", "nine</s>"]
    assert describe_chat(replace(bench.spec, reading=("plain-chats",)))[1] == "context | <user>pears?</s>\\n"
    for source, letter in zip(
        both_files(bench, {"question": "?", "choices": [2, 3, 4], "answer": 2}), "CA", strict=True
    ):
        assert bench.answers(source=source, reading=("plain-chats",)) == [f"{letter}</s>"]


def open_ended(folder: Path, between: str = "", settings: str = "generation_config.json") -> Bench:
    """As in GLM: no mark closes a turn, and only the last answer shows its reasoning."""
    template = FULL.replace("</s>", "").replace("'\\n'", repr(between))
    bench = Bench(folder, template.replace("m.reasoning_content", "m.reasoning_content if loop.last"))
    bench.tokenizer.add_tokens(["<user>", "<tool>"], special_tokens=True)
    bench.tokenizer.save_pretrained(folder / "model")
    stops = bench.tokenizer.convert_tokens_to_ids(["</s>", "<user>", "<tool>"])
    (folder / "model" / settings).write_text(json.dumps({"eos_token_id": stops}))
    return bench


@pytest.mark.slow
@pytest.mark.parametrize(("between", "settings"), [("", "generation_config.json"), ("\n", "config.json")])
def test_the_next_speakers_mark_ends_an_open_answer(tmp_path: Path, between: str, settings: str) -> None:
    bench = open_ended(tmp_path, between, settings)
    said, called = f"nine{between}<user>", f'count{{"of": "pears"}}{between}<tool>'
    for messages, answers in (
        (CALLING, [called, said]),
        (CALLING[:2], [called]),
        (THOUGHT * 2, [said, f"hm{said}"]),
        ([ASK, SAY | {"weight": 0}, ASK, SAY], [said]),
    ):
        bench.write({"messages": messages})
        assert bench.answers() == answers
        assert not any("stop" in note for note in bench.notes())
    (example,) = ExampleReader(bench.spec).examples()
    assert example.tokens == bench.tokenizer.apply_chat_template([*messages, ASK])["input_ids"][: len(example.tokens)]


def test_answers_without_a_stop_are_counted_until_the_template_closes_them(tmp_path: Path) -> None:
    bench = open_ended(tmp_path, settings="unread.json")
    bench.write({"messages": [ASK, SAY]})
    (note,) = bench.notes()
    assert note.startswith("1 of 1 examples") and "eos_token_id" in note
    bench = open_ended(tmp_path, between="</s>")
    assert (bench.answers(), bench.notes()) == (["nine</s>"], [])


def test_a_template_may_refuse_a_reply_to_the_last_answer(tmp_path: Path) -> None:
    bench = Bench(tmp_path, "{{ raise_exception('one question only') if messages | length > 2 }}" + FULL)
    bench.write({"messages": [ASK, SAY]})
    assert bench.answers() == ["nine</s>"]


WRONG = turn("assistant", "ten")


@pytest.mark.parametrize(
    ("record", "field"),
    [
        ({"prompt": "pears?", "chosen": "nine", "rejected": "ten"}, "chosen"),
        ({"Chosen": [ASK, SAY], "Rejected": [ASK, WRONG]}, "Chosen"),
        ({"conversations": [ASK, SAY, ASK], "chosen": SAY, "rejected": WRONG}, "chosen"),
        (
            {"input": {"messages": [ASK]}, "preferred_output": [SAY], "non_preferred_output": [WRONG]},
            "preferred_output",
        ),
        ({"prompt": [ASK], "completion": [WRONG], "label": False}, "label"),
        ({"prompt": "pears?", "completion": "ten", "label": 0}, "label"),
        ({"messages": [ASK, WRONG], "label": False}, "label"),
        ({"prompt": "pears?", "response": "ten", "label": False}, "label"),
        ({"instruction": "pears?", "output": "ten", "kto_tag": "false"}, "kto_tag"),
    ],
)
def test_preferences_are_not_read_as_chats(bench: Bench, record: dict[str, Any], field: str) -> None:
    bench.write(record)
    with pytest.raises(ConfigError, match=rf"\b{field}\b.*(DPO|KTO)"):
        bench.answers(missing="drop")


@pytest.mark.parametrize(
    ("record", "settings"),
    [
        ({"messages": [ASK, SAY], "chosen": [ASK, SAY], "rejected": [ASK, WRONG]}, {}),
        ({"prompt": "pears?", "answer": "nine", "chosen": "by Ann", "label": False}, {}),
        ({"messages": [ASK, SAY], "label": 0}, {}),
        ({"messages": [ASK, SAY], "kto_tag": True}, {}),
        ({"messages": [ASK, SAY], "kto_tag": False}, {"drop": ("kto_tag",)}),
        ({"messages": [ASK, SAY], "label": False}, {"reading": ("plain-chats",)}),
    ],
)
def test_chats_that_only_look_like_preferences(bench: Bench, record: dict[str, Any], settings: dict[str, Any]) -> None:
    bench.write(record)
    assert bench.answers(**settings) == ["nine</s>"]
