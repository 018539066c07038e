"""The output of `p2pfl init`: notes on the course, and the next commands."""

import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from p2pfl.cli.init_options import InitOptions
from p2pfl.cli.init_proposals import TREES, WAIT_FOR_ALL, WITH_NOISE, Settings, name_of
from p2pfl.course.build import Setup
from p2pfl.course.building.default_masks import with_masks
from p2pfl.course.catalogue import DEFAULT_ALGORITHM, entry_of
from p2pfl.course.config import Config, to_mapping
from p2pfl.course.policy.exposure import method_exposure
from p2pfl.course.policy.rules import SiteFacts, breaches, drowning
from p2pfl.course.policy.terms import Terms
from p2pfl.data.specs import names_function
from p2pfl.privacy.policy import Policy
from p2pfl.text import aligned, one_line, shell_word, toml_value

__all__ = ["advice", "own_code"]

# Guesses that the user should see at once
_TOLD = (
    "course.privacy", "data.label", "data.task", "data.text", "data.tokenizer", "data.person", "data.timeline",
    "data.drop", "data.missing_values", "data.image_range",
)  # fmt: skip
_PUBLIC = ("data.ranges", "data.categories", "data.labels", "data.test_from", "data.image_range")
_HOSTS = ("north", "south", "east", "west")  # as in the README
_PORT = 7700
_WORDS = ("unmasked", "single_rows", "may_be_left_out")  # the rules that an option of the same name lifts


def advice(options: InitOptions, settings: Settings, setup: Setup, data_notes: Sequence[str]) -> str:
    """The output of the command, once the file is written."""
    told = (each for name, each in settings.items() if name in _TOLD and each.reason)
    notes = [*(f"{each.field} = {toml_value(each.value)}" for each in told), *data_notes]
    if setup.config.shape.all_add:
        notes.append(f"exact {WAIT_FOR_ALL}")
    hosted, reason = (setup.config, "") if "course.privacy" in settings else with_masks(setup.config)
    terms = Terms(to_mapping(hosted))
    broken = {breach.rule for breach in breaches(Policy(), terms, SiteFacts())}
    words = "".join(f" --{word.replace('_', '-')}" for word in _WORDS if word in broken)
    if "unmasked" in broken:
        why = f" ({reason})" if reason else ""
        notes.append(f"this course has no masked sums{why}; each site accepts that with --unmasked")
    notes += _privacy_notes(settings, setup, terms)
    text = "".join(f"note: {one_line(note)}\n" for note in notes)
    text += f"{options.folder / 'course.toml'} is written, with the reason for each setting. Next:\n\n"
    text += _commands(options, hosted, words)
    if settings["course.name"] == name_of(options, of_table=True) and options.algorithm == DEFAULT_ALGORITHM:
        text += f"\nThis course trains a neural network. {TREES}\n"
    return text


def own_code(options: InitOptions) -> dict[str, str]:
    """The user's classes and functions that the course names, other than its data, by their options."""
    named = {"algorithm": options.algorithm, **options.settings}
    return {name: value for name, value in named.items() if isinstance(value, str) and names_function(value)}


def _privacy_notes(settings: Settings, setup: Setup, terms: Terms) -> Iterator[str]:
    """Notes on what the course shows: single rows, or with noise the values that it lists."""
    name, noisy = terms.algorithm, not terms.noise.plain
    if terms.absence_cause:
        shown = "two sums can show a site's update"
        yield f"{terms.absence_cause}, so {shown}; each site accepts that with --may-be-left-out"
    if drowned := drowning(terms, max((table.units for table in setup.tables.values()), default=0)):
        yield drowned
    if (exposure := method_exposure(terms)) is not None and exposure.is_honest and not exposure.guarded:
        other = (
            "--epsilon" if name in WITH_NOISE else "--algorithm boost --epsilon" * (entry_of(name).result == "trees")
        )
        instead = f"; p2pfl init {other} 1 writes a course with noise instead" * bool(other)
        yield f"{exposure.sentence}; each site accepts that with --single-rows{instead}"
    if noisy and (taken := [each for each in _PUBLIC if each in settings and settings[each].reason]):
        yield (
            f"{', '.join(taken)}: what you did not give comes from your rows, and every site gets it with the course; "
            "no epsilon covers that, so check it, or replace it by public knowledge"
        )


def _commands(options: InitOptions, config: Config[Any], words: str) -> str:
    """The next commands, with what each of them does. `words`: the options by which a site accepts the course."""
    lines = []
    if options.folder != Path():
        lines.append((f"cd {shell_word(options.folder)}", ""))
    simulate = "p2pfl simulate course.toml"
    if options.endless:
        simulate += " --course.no-endless --course.rounds 100"
    lines.append((simulate, "try it alone, in one process"))
    own = _options_of_a_host(options, config) + words
    if not (options.peers or config.shape.settings.is_elected):
        has_data = config.shape.settings.server_trains or config.shape.flow == "peers"
        consent = words if has_data else " --unmasked" * ("--unmasked" in words)
        lines.append((f"p2pfl host course.toml{consent}", "start the course, and show the invitation for the others"))
        lines.append((f"p2pfl join INVITATION{own}", "on each of the other hosts"))
        return _commented(lines)
    lines.append(("p2pfl key network.key", "make the secret that admits a host"))
    count = config.shape.seats
    return (
        f"{_commented(lines)}\n"
        f"Copy course.toml and network.key to all {count} hosts. Then run this on each, with their real addresses:\n\n"
        f"    python -m p2pfl.node --course course.toml --network-key network.key{own} --peers {_addresses(count)}\n"
    )


def _options_of_a_host(options: InitOptions, config: Config[Any]) -> str:
    """The options that name a host's own data, and the code that it must allow."""
    text = ""
    if options.data:
        text += f" --data {shell_word(Path(options.data[0]).name)}"
    code = list(own_code(options).values())
    if config.data.tokenizer:
        code.append(config.data.tokenizer)
    if code:
        text += f" --code {shlex.join(code)}"
    return text


def _addresses(count: int) -> str:
    names: Sequence[str] = _HOSTS[:count]
    if count > len(_HOSTS):
        names = [f"host{number}" for number in range(1, count + 1)]
    return " ".join(f"{name}:{_PORT}" for name in names)


def _commented(lines: Sequence[tuple[str, str]]) -> str:
    """Commands, with their comments in one column."""
    rows = [(command, f"# {what}" if what else "") for command, what in lines]
    return "".join(f"    {line}\n" for line in aligned(rows))
