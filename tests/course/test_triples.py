"""The nodes and relations of triples keep their rows: among sites, at a restart, and in predictions."""

import csv
import io
import json
import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl import load_run, simulate
from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.config import course_text
from p2pfl.course.trained_models.run_setup import simulated_again
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.withheld import unlisted_values
from p2pfl.errors import ConfigError
from tests.data.graphs.kit import graph_course

pytestmark = pytest.mark.slow

TRIPLES = [(head, (head + tail) % 12, tail) for head in range(14) for tail in range(14) if (head * tail) % 3 == 1]
TRIPLES += [(node, node % 12, (node + 1) % 14) for node in range(14)]
NAMED = [(f"n{head}", f"r{relation}", f"n{tail}") for head, relation, tail in TRIPLES]
CODE = ("--code", f"{__name__}:Typed")


class Typed(nn.Module):
    def __init__(self, nodes, outputs):
        super().__init__()
        self.nodes = nn.Embedding(nodes, outputs)

    def forward(self, x, edge_index, edge_type, edge_label_index):
        return self.nodes(x)[edge_label_index].sum(0)


def written(folder, train, test=(), nodes=()):
    folder.mkdir(exist_ok=True)
    for name, lines in (("train", train), ("test", test), ("nodes", [[node] for node in nodes])):
        if lines:
            (folder / f"{name}.txt").write_text("".join("\t".join(map(str, line)) + "\n" for line in lines))
    return str(folder)


def course(source, negatives=0, former=False, **tables):
    data = {"source": source, "task": "links", "negatives": negatives, "reading": ["ids-by-place"] * former}
    return graph_course(data=data, model={"name": f"{__name__}:Typed"}, **tables)


def messages(shard):
    inputs = shard.batch(shard.indices).inputs
    heads, tails = inputs["edge_index"].tolist()
    return sorted(zip(heads, inputs["edge_type"].tolist(), tails, strict=True))


def test_numbers_are_their_own_rows_and_names_get_a_note(tmp_path):
    setup = prepare(course(written(tmp_path / "numbers", TRIPLES[5:], TRIPLES[:5])))
    assert messages(setup.dataset.test) == sorted(TRIPLES[5:])
    assert setup.dataset.test.labels.tolist() == [relation for _, relation, _ in TRIPLES[:5]]
    assert not any("`ids`" in note for note in data_notes(setup))
    assert any(
        "nodes and relations" in note for note in data_notes(prepare(course(written(tmp_path / "names", NAMED))))
    )


def test_earlier_runs_sort_numbers_as_texts(tmp_path):
    config = replace(course(written(tmp_path, TRIPLES), former=True), model=graph_course().model)
    dataset, rows = prepare(config).dataset, sorted(range(14), key=str)
    assert dataset.classes[:3] == ("0", "1", "10") and not dataset.ids
    assert dataset.store.pairs[0].tolist() == [rows.index(head) for head, _, _ in TRIPLES]


def test_the_order_of_the_lines_changes_nothing(tmp_path):
    one, other = (prepare(course(written(tmp_path, lines), negatives=1)) for lines in (NAMED, NAMED[::-1]))
    for seat, shard in one.shards.items():
        first, second = (each.batch(each.indices) for each in (shard, other.shards[seat]))
        torch.testing.assert_close((first.inputs, first.targets), (second.inputs, second.targets))


@pytest.mark.parametrize("negatives", [0, 1])
def test_sites_agree_on_numbered_relations_and_need_the_same_nodes(tmp_path, negatives):
    parts = {seat: [each for each in TRIPLES if each[1] % 2 == seat % 2] * 10 for seat in (1, 2)}
    for seat, lines in parts.items():
        written(tmp_path / str(seat), lines, lines[:1], np.random.default_rng(seat).permutation(14).tolist())
    config = course(str(tmp_path / "{seat}"), negatives, partition={"scheme": "own"}, topology={"n": 3})
    setup = prepare(config)
    assert [messages(setup.shards[seat]) for seat in parts] == [sorted(lines) for lines in parts.values()]
    written(tmp_path / "1", parts[1], nodes=[*range(14), "one"])
    like = ExpectedSchema.of(prepare(config, 1, ExpectedSchema.unknown()).dataset, "the hub")
    written(tmp_path / "2", parts[1], nodes=[*range(14), "two"])
    for arguments in ((), (2, like)):
        with pytest.raises(ConfigError, match=r"other nodes.*nodes\.txt"):
            prepare(config, *arguments)


def test_a_site_leaves_out_a_relation_that_the_course_lacks(tmp_path):
    nodes = [f"n{node}" for node in range(14)]
    config = course(written(tmp_path, NAMED, NAMED[:2], nodes), partition={"scheme": "own"}, topology={"n": 2})
    before = prepare(config)
    written(tmp_path, [*NAMED, ("n1", "rare", "n2")], [*NAMED[:2], ("n2", "rare", "n3")], nodes)
    setup = prepare(config, 1, ExpectedSchema.of(before.dataset, "the hub"))
    assert (messages(setup.shards[1]), len(setup.dataset.test)) == (messages(before.shards[1]), 2)
    assert any("'rare'" in note for note in data_notes(setup))


def test_numbered_relations_beside_non_links_are_not_withheld(tmp_path):
    config = course(written(tmp_path, TRIPLES), negatives=1)
    assert not unlisted_values(prepare(config).dataset, config.data, lambda *_: False)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("triples")
    (folder / "course.toml").write_text(course_text(course(written(folder / "data", NAMED[8:], NAMED[7::-1]))))
    assert main(["simulate", str(folder / "course.toml"), "--runs", str(folder), "--run", "run", *CODE]) == 0
    return folder / "run"


def renamed(lines):
    return [tuple("a" if name == "n7" else name for name in line) for line in lines]


def test_links_are_predicted_by_name_and_an_unknown_id_is_named(run, tmp_path, capsys):
    asked = [*renamed(NAMED[7::-1]), ("n3", "?", "n2")]
    source = written(tmp_path, renamed(NAMED[8:]), asked, nodes=[f"n{node}" for node in range(14)])
    capsys.readouterr()
    assert main(["predict", str(run), source, *CODE]) == 0
    output, module = capsys.readouterr(), load_run(run)
    assert "'a'" in output.err and "'?'" in output.err
    for (head, _, tail), row in zip(asked, csv.DictReader(io.StringIO(output.out)), strict=True):
        assert (row["head"], row["tail"], row["predicted"] == "") == (head, tail, "a" in (head, tail))
        if row["predicted"]:
            chances = module.nodes.weight[[module.ids["node"][name] for name in (head, tail)]].sum(0).softmax(0)
            assert float(row["probability r10"]) == pytest.approx(
                chances[module.ids["relation"]["r10"]].item(), abs=1e-5
            )
    assert main(["evaluate", str(run), "--data", source, "--json", *CODE]) == 0
    assert json.loads(capsys.readouterr().out)["num_examples"] == sum("a" not in line for line in asked[:-1])


def test_a_hub_without_the_names_takes_only_the_same_nodes(run, tmp_path, capsys):
    hub = shutil.copytree(run, tmp_path / "hub")
    inputs = json.loads((hub / "data.json").read_text())
    (hub / "data.json").write_text(json.dumps({"whole": inputs["whole"] | {"ids": {}}}))
    for lines, code in ((NAMED, 0), (renamed(NAMED), 2)):
        assert main(["predict", str(hub), written(tmp_path / "data", lines), *CODE]) == code
    assert "run folder of a site" in capsys.readouterr().err


def test_a_module_that_is_trained_again_lists_its_new_ids(run, tmp_path):
    settings = {"data.source": written(tmp_path, renamed(NAMED)), "data.task": "links", "topology.n": 2}
    assert simulate(model=load_run(run), rounds=1, settings=settings).module().ids["node"]["a"] == 0


def test_a_resumed_run_keeps_the_rows_of_its_nodes(run, tmp_path):
    setup = simulated_again(run, course(written(tmp_path, renamed(NAMED[8:]), NAMED[:8])))
    ids = load_run(run).ids
    known = [line for line in NAMED[8:] if "n7" not in line]
    expected = sorted((ids["node"][head], ids["relation"][name], ids["node"][tail]) for head, name, tail in known)
    assert sorted(each for shard in setup.shards.values() for each in messages(shard)) == expected
    assert any("'a'" in note for note in data_notes(setup))
