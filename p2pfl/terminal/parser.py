"""The one parser of command lines. It fills a dataclass of options, and explains every mistake in one sentence.

It is no library's, because those do not say how to correct a mistake. tyro 1.0 answers `--json=false` with a box that
says "Unrecognized options: false", and cyclopts 5 answers `--lr` without naming `--train.lr`. Speed matters less:
either adds 0.1 to 0.2 s of CPU time to the help of a command, so that `p2pfl launch --help` takes 0.35 s with tyro.
"""

import re
import sys
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING
from enum import EnumType
from itertools import takewhile
from types import NoneType
from typing import Any, Literal, get_args, get_origin

from p2pfl.bounds import choices_of, choose
from p2pfl.errors import ConfigError, require
from p2pfl.terminal.help import HelpPage, placeholder
from p2pfl.terminal.options import SHORT, Given, Option, alternatives, options_of, with_values

__all__ = ["given_options", "last_value", "parse", "values_of", "wants_help"]


_OPTION = re.compile(r"--?(?!inf$)[A-Za-z][^ =]*(=|$)")  # neither a negative number nor a sentence
_HELP = ("-h", "--help")
_TRUTHS = {"true": True, "false": False}


def parse[OptionsT](
    kind: type[OptionsT],
    arguments: Sequence[str],
    program: str,
    default: OptionsT | None = None,
    page: HelpPage | None = None,
) -> OptionsT:
    """Parse a command line into the dataclass `kind`. `default`: an instance with the values that are not given.

    Raises ConfigError for a mistake, and SystemExit after --help.
    """
    given = given_options(kind, arguments, program, default, page)
    parsed: OptionsT = with_values(kind if default is None else default, given)
    return parsed


def given_options(
    kind: type, arguments: Sequence[str], program: str, default: object = None, page: HelpPage | None = None
) -> Given:
    """The values that a command line gives; see `parse`.

    The beginning of a name is enough, unless others read the command line too: a second parser, or the caller that has
    made `default` from it.
    """
    options = list(options_of(kind, default))
    named = {name: each for each in reversed(options) for name in _names(each)}
    places = deque(each for each in options if "positional" in each.marks)
    has_script = any("of script" in each.marks for each in options)
    second = next((each for each in options if "unrecognized" in each.marks), None)
    words, unknown, given, ended = deque(arguments), list[str](), Given(), False
    while words:
        ended = ended or (bool(places) and "remainder" in places[0].marks)
        if words[0] == "--" and not ended:
            ended = bool(words.popleft())
        elif words[0] == "-m" and not ended and places and places[0].field == "script":
            words.popleft()
            require(bool(words) and not words[0].startswith("-"), "-m needs a module; write -m package.train")
            given["is_module",] = True
        elif ended or not _OPTION.match(words[0]):
            _place(words.popleft(), places, given, unknown)
        else:
            typed, equals, value = (word := words.popleft()).partition("=")
            name = _full_name(typed, named, abbreviates=default is None and second is None and not has_script)
            if name in _HELP:
                sys.stdout.write((page or HelpPage()).text(kind, options, program, value or "".join(_taken(words, 1))))
                sys.stdout.flush()  # a closed pipe must fail here, where the command handles it
                raise SystemExit(0)
            if name not in named:
                unknown.append(word)
                continue
            option = named[name]
            found = _value(option, name, [value] if equals else [], words, places)
            given[option.path] = (*given.get(option.path, ()), *found) if "repeated" in option.marks else found
    if second is not None:
        given[second.path] = tuple(unknown)
    elif unknown:
        advice = _script_advice(unknown[0], page) or _advice(unknown[0], named, program)
        raise _unrecognized(unknown, advice, has_script=has_script)
    for each in options:
        require(each.path in given or each.default is not MISSING, f"{each.name} is missing; see {program} --help")
    return given


def _unrecognized(words: Sequence[str], advice: str, *, has_script: bool) -> ConfigError:
    if has_script:
        advice = f"the script's own options come last, after --, as in `-- {words[0]}`; or else {advice}"
    return ConfigError(f"unrecognized options: {', '.join(words)}; {advice}")


def _script_advice(word: str, page: HelpPage | None) -> str:
    if page is None or not page.script_usage or not word.endswith(".py"):
        return ""
    return f"put the script first, as in `{page.script_usage}`"


def _names(option: Option) -> tuple[str, ...]:
    if "positional" in option.marks or "unrecognized" in option.marks:
        return ()
    return (option.name, option.negative) if option.is_switch else (option.name,)


def _full_name(typed: str, names: Collection[str], *, abbreviates: bool) -> str:
    """The name that a word stands for. Underscores count as hyphens."""
    name = typed.replace("_", "-")
    if name in names or SHORT.get(name) in names:
        return name if name in names else SHORT[name]
    spellings = (*names, "--help", *(short for short, full in SHORT.items() if full in names))
    longer = {each if each in names else SHORT.get(each, each) for each in spellings if each.startswith(name)}
    longer = {each for each in longer if "." not in each or each in SHORT.values()} or longer
    return longer.pop() if abbreviates and len(longer) == 1 else name


def _place(word: str, places: deque[Option], given: Given, unknown: list[str]) -> None:
    """Give a word to the next argument that is free."""
    if not places:
        unknown.append(word)
    elif get_origin(places[0].hint) is tuple:
        given[places[0].path] = (*given.get(places[0].path, ()), *_checked(places[0], [word]))
    else:
        option = places.popleft()
        given[option.path] = _checked(option, [word])


def _value(option: Option, name: str, joined: list[str], words: deque[str], places: deque[Option]) -> Any:
    """Take the value of an option from the next words. `joined`: the value after `=`. `places`: the free arguments."""
    has_arguments = bool(places)
    if option.hint is bool or name != option.name:
        for word in joined or [each for each in list(words)[:1] if each.lower() in _TRUTHS and not has_arguments]:
            right = name if word.lower() != "false" else option.negative
            raise ConfigError(f"{name} is a switch, and takes no value; write {right} without {word}")
        return name == option.name
    takes_one = all(get_origin(each) in (None, Literal) for each in alternatives(option.hint))
    most = 1 if takes_one else None
    if not takes_one and has_arguments and places[0].field == "script":  # in `--peers a b train.py`, it is no peer
        most = next((place for place, word in enumerate(words) if word.lower().endswith(".py")), None)
    values = joined if joined and (takes_one or has_arguments) else joined + _taken(words, most)
    if option.is_switch and not values:
        return True
    missing = f"missing value for argument '{name}'; write {name} {placeholder(option.hint)}"
    require(bool(values) or not (takes_one or "repeated" in option.marks), missing)
    return _checked(option, values)


def _taken(words: deque[str], most: int | None) -> list[str]:
    """Remove the words before the next option, and return them."""
    values = list(takewhile(lambda word: word != "--" and not _OPTION.match(word), words))
    return [words.popleft() for _ in values[:most]]


def _checked(option: Option, words: Sequence[str]) -> Any:
    try:
        return _converted(option.hint, words)
    except ValueError:
        if "." in option.name and (choices := choices_of(option.hint)):  # the same sentence as for a course file
            choose(option.name[2:].replace("-", "_"), " ".join(words), choices)
        shown, expected = repr(" ".join(words)), placeholder(option.hint)
        if any(get_origin(each) is Literal for each in (option.hint, *get_args(option.hint))):
            raise ConfigError(f"invalid choice {shown} for argument '{option.name}'; choose from {expected}") from None
        raise ConfigError(f"error parsing {option.name}: {shown} does not fit; give {expected}") from None


def _converted(hint: Any, words: Sequence[str]) -> Any:
    """The value that the words spell. Raises ValueError if it does not have this type.

    >>> _converted(tuple[int, ...], ["1", "2"]), _converted(float | None, ["None"]), _converted(bool | str, ["true"])
    ((1, 2), None, True)
    >>> _converted(dict[str, tuple[float, float]], ["age", "0", "99", "dose", "1", "2"])
    {'age': (0.0, 99.0), 'dose': (1.0, 2.0)}
    """
    origin, inner, members = get_origin(hint), get_args(hint), alternatives(hint)
    if len(members) > 1:
        if NoneType in members and str not in members and list(words) == ["None"]:
            return None
        for member in (each for each in members if each is not NoneType):
            with suppress(ValueError):
                return _converted(member, words)
        raise ValueError(words)
    if origin in (dict, Mapping):
        for end in range(len(words), 0, -1) if len(words) > 1 else ():  # each value takes as many words as it can
            with suppress(ValueError):
                first = {_converted(inner[0], words[:1]): _converted(inner[1], words[1:end])}
                return first | _converted(hint, words[end:])
        if words:
            raise ValueError(words)
        return {}
    if origin not in (None, Literal):
        kinds = inner if origin is tuple and ... not in inner else inner[:1] * len(words)
        values = (_converted(kind, [word]) for kind, word in zip(kinds, words, strict=True))
        return (origin if origin in (tuple, set, frozenset) else list)(values)
    [word] = words
    if hint is bool or origin is Literal or isinstance(hint, EnumType):
        choices = _TRUTHS if hint is bool else {str(each): each for each in inner} or hint.__members__
        [value] = (value for name, value in choices.items() if name == (word.lower() if hint is bool else word))
        return value
    return word if hint is Any else hint(word)


def _advice(word: str, names: Collection[str], program: str) -> str:
    """Name the options that the user may have meant: `--lr` stands for `--train.lr`."""
    from difflib import get_close_matches  # noqa: PLC0415 - only a mistake needs it

    name = word.partition("=")[0].replace("_", "-")
    meant = sorted(each for each in names if each.endswith(f".{name.removeprefix('--')}"))
    meant = meant or get_close_matches(name, names, 1, 0.75)
    return f"did you mean {' or '.join(meant)}?" if meant and name.startswith("--") else f"see {program} --help"


def wants_help(arguments: Sequence[str]) -> bool:
    """Whether a command line asks for help."""
    return any(each.partition("=")[0] in _HELP for each in arguments)


def values_of(option: str, arguments: Sequence[str]) -> list[list[str]]:
    """The words after each use of an option. It is for the few options that decide what the others mean.

    >>> values_of("--code", ["--code", "a:b", "c:d", "--json", "--code=e:f"])
    [['a:b', 'c:d'], ['e:f']]
    """
    words, found = deque(arguments), []
    while words:
        name, equals, value = words.popleft().partition("=")
        if name.replace("_", "-") == option:
            found.append([value] * bool(equals) + _taken(words, None))
    return found


def last_value(option: str, arguments: Sequence[str]) -> str:
    """The last value of an option that takes one; empty if the option is not given."""
    return next((values[0] for values in reversed(values_of(option, arguments)) if values), "")
