"""A rule is the same in a file, as an option and as a keyword. One that is not understood is never ignored."""

import re
from dataclasses import asdict, fields
from pathlib import Path

import pytest

from p2pfl.course.hosting.options import host_command
from p2pfl.course.policy.policy_file import policy_template
from p2pfl.errors import ConfigError
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.policy_reader import POLICY, read_policy

ALL = re.sub(r"^# (?=\w+ = )", "", policy_template(), flags=re.MULTILINE)


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def rules_of(options: object) -> dict[str, object]:
    return {each.name: getattr(options, each.name) for each in fields(Policy)}


def test_each_rule_is_a_key_and_an_option() -> None:
    Path("all.toml").write_text(ALL)
    rules = rules_of(host_command(["--peers", "hub:1", "--policy", "all.toml"])[0])
    assert re.findall(r"^(\w+) = ", ALL, re.MULTILINE) == [*rules]
    typed = []
    for name, value in rules.items():
        values = () if value is True else value if isinstance(value, tuple) else (value,)
        typed += [f"--{name.replace('_', '-')}", *map(str, values)]
    assert rules_of(host_command(["--peers", "hub:1", *typed])[0]) == rules


def test_the_file_of_the_folder_counts_and_options_replace_its_values() -> None:
    assert rules_of(host_command(["--peers", "hub:1"])[0]) == asdict(Policy())
    POLICY.write_text('require = "noise"')
    found = (
        host_command(["--peers", "hub:1", "--min-cohort", "4"])[0],
        host_command(["--course", "digits", "--listen", ":1", "--min-cohort", "4"])[0],
    )
    assert {(each.require, each.min_rows, each.min_cohort) for each in found} == {("noise", 10, 4)}
    assert host_command(["--peers", "hub:1", "--require", "secure-sum"])[0].require == "secure-sum"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_files_as_people_save_them(encoding: str) -> None:
    POLICY.write_bytes('Min-Rows = 20\r\ncolumns = "größe"\r\nepsilon_max = 8\r\n'.encode(encoding))
    assert Policy(**{k: v for k, v in read_policy().items() if k != "policy"}) == Policy(
        min_rows=20, columns=("größe",), epsilon_max=8.0
    )


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('requires = "noise"', "did you mean 'require'"),
        ('require = "secagg"', '"secure-sum" or "all-sites" or "noise"'),
        ("require = noise", "not TOML"),
        ('min_rows = "ten"', "min_rows = 10"),
        ("min_rows = 0", "min_rows is 0"),
        ("min_cohort = 2", "min_cohort is 2"),
        ("columns = []", "columns is empty"),
        ("min_rows = 5\nmin-rows = 6", "twice"),
        ('[policy]\nrequire = "noise"', "[policy]"),
    ],
)
def test_mistakes(text: str, words: str) -> None:
    POLICY.write_text(text)
    with pytest.raises(ConfigError, match=f"policy.toml.*{re.escape(words)}"):
        read_policy()


def test_a_named_file_must_exist() -> None:
    with pytest.raises(ConfigError, match="--policy"):
        host_command(["--peers", "hub:1", "--policy", "mine.toml"])


@pytest.mark.parametrize(("text", "is_empty"), [("", True), ("# min_rows = 50\n\n", True), ("min_rows = 50", False)])
def test_a_policy_without_rules_says_so_once(text: str, is_empty: bool, caplog: pytest.LogCaptureFixture) -> None:
    POLICY.write_text(text)
    host_command(["--peers", "hub:1"])
    assert caplog.text.count("policy.toml has no rules") == is_empty
