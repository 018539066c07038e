"""The table [scripts.NAME] of a site, and the arguments that it lets a submitter give."""

import argparse
import random

import pytest

from p2pfl.cli.main import main
from p2pfl.errors import ConfigError
from p2pfl.studies.sites.script_arguments import argument_rules, checked_arguments
from p2pfl.studies.sites.site_file import add_data, read_site_file

RULES = argument_rules(
    {
        "--lr": {"least": 0.001, "most": 1},
        "--shift": {"least": -5, "most": 5},
        "--opt": ["sgd", "adam"],
        "--amp": "switch",
        "model.depth": [18, 50],
        "--decay": [0.001, 1e-5, "1.10"],
        "-e": {"least": -1.0, "most": 9},
        "+seed": {"least": 0, "most": 9},
        "model/head": ["linear"],
    }
)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", ""),
        ("--lr 1e-3 --amp", "--lr=1e-3 --amp"),
        ("--shift -5 --opt=adam --lr 1", "--shift=-5 --opt=adam --lr=1"),
        ("model.depth=50", "model.depth=50"),
        ("--decay 1e-3 model.depth=5e1", "--decay=0.001 model.depth=50"),
        ("--decay 0.00001", "--decay=1e-05"),
        ("+seed=3 model/head=linear", "+seed=3 model/head=linear"),
    ],
)
def test_a_value_is_joined_to_its_name(words, expected):
    assert checked_arguments(words.split(), RULES) == expected.split()


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("--data /etc/passwd", "and not '--data'"),
        ("--l 0.1", "and not '--l'"),
        ("--amp notes.csv", "and not 'notes.csv'"),
        ("@arguments.txt", "and not '@arguments.txt'"),
        ("--amp=1", "must be a switch"),
        ("--lr", "--lr is '', but must be a number from 0.001 to 1"),
        ("--lr 1.01", "must be a number from 0.001 to 1"),
        ("--lr nan", "must be a number"),
        ("--lr 0.1,5", "must be a number"),
        ("--shift 1.5", "must be an integer from -5 to 5"),
        ("--shift 0_1", "must be an integer"),
        ("--shift \u0663", "must be an integer"),
        ("--opt ../sgd", "must be one of sgd, adam"),
        ("--decay 1.1", "must be one of"),
        ("--decay 0.00_1", "must be one of"),
        ("-e notes.csv", "must be a number"),
        ("model/head=../x", "must be one of"),
        ("--lr 0.1 --lr 0.2", "given twice"),
    ],
)
def test_any_other_word_is_refused_with_the_cause(words, cause):
    with pytest.raises(ConfigError, match=cause):
        checked_arguments(words.split(), RULES)


@pytest.mark.slow
@pytest.mark.parametrize("value", ["3", "-1e-3"])
def test_a_short_option_reaches_click_and_argparse(value):
    click = pytest.importorskip("click")
    words = checked_arguments(["-e", value], RULES)
    parser = argparse.ArgumentParser()
    parser.add_argument("-e")
    assert parser.parse_args(words).e == value
    assert click.Command("fit", params=[click.Option(["-e"])]).make_context("fit", words).params == {"e": value}


def test_argparse_finds_only_listed_values_in_whatever_passes():
    parser = argparse.ArgumentParser(fromfile_prefix_chars="@")
    parser.add_argument("data")
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--shift", type=int, default=0)
    parser.add_argument("--opt", default="sgd")
    parser.add_argument("--amp", action="store_true")
    pieces = ["--lr", "--shift", "--opt", "--amp", "--", "=", "-", ".", "e", "0", "5", "9", "adam", "@a", "/", "\n"]
    rng, passed = random.Random(0), 0
    for _ in range(20_000):
        words = ["".join(rng.choices(pieces, k=rng.choice((1, 1, 3)))) for _ in range(rng.randint(1, 3))]
        try:
            checked = checked_arguments(words, RULES)
        except ConfigError:
            continue
        passed += 1
        given = parser.parse_args(["own.csv", *checked])
        assert given.data == "own.csv" and given.opt in ("sgd", "adam")
        assert 0.001 <= given.lr <= 1 and -5 <= given.shift <= 5
    assert passed > 100


@pytest.mark.parametrize(
    ("lines", "cause"),
    [
        ('arguments = ["--lr"]', "arguments is no table"),
        ('arguments = { "--data" = "text" }', "the argument --data is 'text'; write"),
        ('arguments = { "--lr" = { least = 0 } }', "the argument --lr is"),
        ('arguments = { "--lr" = { least = 1, most = 0 } }', "the lower as least"),
        ('arguments = { "--lr" = { least = 0, most = inf } }', "finite ends"),
        ('arguments = { "--lr 1" = "switch" }', "no name of an option"),
        ('fixed = ["--lr=1"]\narguments = { "--lr" = [1, 2] }', "--lr is in fixed and among the arguments"),
        ('fixed = ["lr=1"]\narguments = { "++lr" = [1, 2] }', "lr is in fixed and among the arguments"),
        ('module = "fit"', "either path"),
        ('fixed = ["--data x.csv"]', r'write \["--data", "x.csv"\]'),
        ('approved_for = "anna"', r'must be a list; write \["anna"\]'),
        ('approve_for = ["anna"]', "approved_for"),
        ('require = "secure-sum"', r"move it below \[scripts.fit.policy\]"),
        ('policy = { person = "id" }', "a group never sees your table"),
    ],
)
def test_a_mistake_in_site_toml_is_named(tmp_path, lines, cause):
    (tmp_path / "site.toml").write_text(f'[scripts.fit]\npath = "fit.py"\n{lines}')
    with pytest.raises(ConfigError, match=rf"site.toml, \[scripts.fit\]: .*{cause}"):
        read_site_file(tmp_path)


@pytest.mark.parametrize("title", ["scripts", "scripts.fit.py"])
def test_a_wrong_title_is_named(tmp_path, title):
    (tmp_path / "site.toml").write_text(f'[{title}]\npath = "fit.py"')
    with pytest.raises(ConfigError, match=r"as in \[scripts.train\]"):
        read_site_file(tmp_path)


def test_ids_may_have_names_and_invisible_characters(tmp_path):
    peer_id = "b" * 51 + "a"
    listed = f'["north: {peer_id}", "\u200b{peer_id}\u00a0", "South"]'
    text = f'[scripts.fit]\npath = "fit.py"\npartners = {listed}\napproved_for = {listed}'
    (tmp_path / "site.toml").write_text(text, "utf-8")
    rules = read_site_file(tmp_path).scripts["fit"]
    assert rules.partners == rules.approved_for == (peer_id, peer_id, "South")


def test_a_submitter_who_forgets_the_dashes_is_told(capsys):
    assert main(["submit", "--script", "fit", "--lr", "0.1"]) == 2
    assert "after --" in capsys.readouterr().err


def test_the_hint_in_a_new_site_toml_works(tmp_path):
    add_data(tmp_path, [])
    file = tmp_path / "site.toml"
    file.write_text(file.read_text().replace("# scripts.", "scripts."))
    assert checked_arguments(["--lr", "0.01"], read_site_file(tmp_path).scripts["tagger"].arguments) == ["--lr=0.01"]
