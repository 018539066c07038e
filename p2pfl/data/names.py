"""Matches the names of columns and the values of categories that two files spell differently.

Nothing here needs torch.
"""

import re
import shlex
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

from p2pfl.text import name_key, toml_value

__all__ = [
    "FLAG_WORDS", "TRUTHS", "as_setting", "code_name", "coded_differently", "columns_of", "in_order", "is_number",
    "is_odd_truth", "lacking", "listed", "matches", "misplaced", "names_codes", "one_spelling", "places_of",
    "told_apart", "value_key",
]  # fmt: skip

_SHOWN = 8  # names in a sentence
_FLAGS = ("0 1", "1 2", "-1 1", "no yes", "n y", "false true", "f t", "f m", "m w", "female male", "negative positive")
TRUTHS = {"true": 1.0, "yes": 1.0, "false": 0.0, "no": 0.0}
"""The number that each word for a truth value counts as."""
FLAG_WORDS = frozenset({"0", "1", "no", "yes", "n", "y", "false", "true", "f", "t", "m", "female", "male"})
"""The keys of values by which people write a column of two values."""
_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")
_WHOLE = re.compile(r"([+-]?\d+)[.,]0{0,2}")


def value_key(value: str) -> str:
    """The key for all spellings of a category or class. It drops quotation marks, which a stored name may have.

    >>> [value_key(value) for value in ("TRUE", "New  York ", "1,0", '"Bern"')]
    ['true', 'new york', '1', 'bern']
    """
    whole = _WHOLE.fullmatch(value)
    return whole[1] if whole else " ".join(unicodedata.normalize("NFKC", value).casefold().strip('"').split())


def matches(wanted: Iterable[str], there: Collection[str]) -> dict[str, str]:
    """For each wanted column that is there, its name there. An equal name wins; of two similar ones, none does.

    >>> matches(["age", "sex", "town"], ["AGE", "Sex", "SEX", "town", "Town"])
    {'age': 'AGE', 'town': 'town'}
    """
    names, present = dict.fromkeys(wanted), set(there)
    if names.keys() <= present:  # the keys of a wide table take long
        return {name: name for name in names}
    free = [name for name in there if name not in names]
    counts = Counter(map(name_key, free))
    similar = {name_key(name): name for name in free if counts[name_key(name)] == 1}
    found = ((name, name if name in present else similar.pop(name_key(name), None)) for name in names)
    return {name: own for name, own in found if own is not None}


def misplaced(own: Sequence[str], theirs: Sequence[str]) -> str:
    """The first column that both lists have, but at different places; empty if there is none.

    >>> misplaced(["age", "kg", "cm"], ["years", "CM", "KG"]), misplaced(["age", "kg"], ["years", "KG"])
    ('kg', '')
    """
    found, places = matches(own, theirs), {name: place for place, name in enumerate(theirs)}
    return next((name for place, name in enumerate(own) if name in found and places[found[name]] != place), "")


def told_apart(values: Iterable[str]) -> set[str]:
    """The keys that several of these values share. Each such spelling is a value of its own, unless it says yes or no.

    >>> told_apart(["AA", "Aa", "b", "Yes", "yes"])
    {'aa'}
    """
    counts = Counter(map(value_key, set(values)))
    return {key for key, count in counts.items() if count > 1 and key not in TRUTHS}


def one_spelling(values: Iterable[str], apart: Collection[str]) -> list[str]:
    """One spelling for each value: the first in sorted order. Those whose key is in `apart` keep all of theirs.

    >>> one_spelling(["male", "Male", "AA", "Aa"], {"aa"})
    ['Male', 'Aa', 'AA']
    """
    spellings = sorted(values, reverse=True)
    return list({(key := value_key(value), value * (key in apart)): value for value in spellings}.values())


def places_of(values: Iterable[str], names: Sequence[str], apart: Collection[str] = ()) -> list[int]:
    """The place of each value among the names; -1 if it has none. An equal name wins; of two similar ones, none does.

    `apart`: the keys of values that match only an equal name.

    >>> places_of(["a", "B", "c", "DD"], ["A", "a", "b", "Dd", "dd"])
    [1, 2, -1, -1]
    """
    exact = {name: place for place, name in enumerate(names)}
    unclear = {*apart, *told_apart(names)}
    similar = {key: place for name, place in reversed(exact.items()) if (key := value_key(name)) not in unclear}
    return [exact[value] if value in exact else similar.get(value_key(value), -1) for value in values]


def code_name(code: float) -> str:
    """The name of a number that stands for a category.

    >>> code_name(2.0), code_name(-0.0), code_name(250.1)
    ('2', '0', '250.1')
    """
    return repr(code + 0).removesuffix(".0")


def is_odd_truth(label: str, code: float) -> bool:
    """Whether a label says yes or no, but its code is not the 1 or 0 that this word counts as."""
    return TRUTHS.get(label.lower(), code) != code


def names_codes(names: Collection[str], labels: Mapping[float, str]) -> bool:
    """Whether some names of categories are the codes of a labelled column, and not its labels.

    >>> [names_codes(names, {1: "No", 2: "Yes"}) for names in (["1", "2"], ["no", "yes"], [])]
    [True, False, False]
    """
    keys = {value_key(label) for code, label in labels.items() if label != code_name(code)}
    return bool(names) and all(map(is_number, names)) and keys.isdisjoint(map(value_key, names))


def coded_differently(own: Collection[str], theirs: Collection[str]) -> bool:
    """Whether two pairs of values are most likely two ways to write one flag.

    >>> [coded_differently(["1", "0"], other) for other in (["no", "yes"], ["1", "2"], ["2", "3"], ["0.0", "1.0"])]
    [True, True, False, False]
    """
    one, other = ({value_key(value) for value in each} for each in (own, theirs))
    known = sum(" ".join(sorted(each)) in _FLAGS for each in (one, other))
    if len(one) != 2 or len(other) != 2 or one == other:
        return False
    return known == 2 or (known == 1 and one.isdisjoint(other) and not all(map(str.isdecimal, one | other)))


def columns_of(features: Iterable[str], there: Iterable[str] = ()) -> dict[str, list[str]]:
    """The columns that features come from, each with its categories. A column of numbers has none.

    `there`: the names of a table's columns. They tell whether an = belongs to a name.

    >>> columns_of(["age", "sex=f", "sex=m", "a=b"], ["A=B"])
    {'age': [], 'sex': ['f', 'm'], 'a=b': []}
    """
    known = set(map(name_key, there))
    found: dict[str, list[str]] = {}
    for feature in features:
        cuts = [place for place, character in enumerate(feature) if character == "="]
        if not cuts or name_key(feature) in known:
            found[feature] = []
        else:
            cut = next((cut for cut in cuts if name_key(feature[:cut]) in known), cuts[0])
            found.setdefault(feature[:cut], []).append(feature[cut + 1 :])
    return found


def is_number(text: str) -> bool:
    """Whether `float` reads a text."""
    try:
        float(text)
    except ValueError:
        return False
    return True


def in_order(values: Iterable[str]) -> list[str]:
    """Sort values as numbers if all are numbers, and otherwise as text."""
    ordered = sorted(values)
    try:
        return sorted(ordered, key=float)
    except ValueError:
        return ordered


def listed(names: Sequence[str]) -> str:
    """Some names for a sentence, quoted so that their differences show."""
    more = f" and {len(names) - _SHOWN} more" if len(names) > _SHOWN else ""
    return ", ".join(map(repr, names[:_SHOWN])) + more


def as_setting(keys: Sequence[str], values: Sequence[str]) -> str:
    """A setting with all these values, to be pasted into a course file. Invisible characters are escaped.

    >>> print(as_setting(("data", "categories", "home town"), ["L'Aquila", "Zürich"]))
    data.categories."home town" = ["L'Aquila", "Zürich"]
    """
    key = ".".join(each if _BARE_KEY.fullmatch(each) else toml_value(each) for each in keys)
    return "".join(each if each.isprintable() else f"\\U{ord(each):08X}" for each in f"{key} = {toml_value(values)}")


def lacking(whose: str, missing: Sequence[str], unused: Sequence[str]) -> str:
    """A sentence about missing columns, with the option that names them if they may be among the unused ones."""
    sentence = f"{whose} lacks the column{'s' * (len(missing) > 1)} {', '.join(map(repr, missing[:40]))}"
    if not unused:
        return f"{sentence}; add them to the table, or ask the hub to list them in data.drop"
    several = len(missing) + len(unused) > 2
    guesses = ((name, _meant(name, unused) if several else unused[0]) for name in missing)
    pairs = " ".join(shlex.quote(f"{name}={own}") for name, own in guesses)
    mend = f"rename those that mean the same in the table, or join with --column {pairs}"
    return f"{sentence}, and has {listed(unused)} instead; {mend}"


def _meant(name: str, unused: Sequence[str]) -> str:
    """The only column whose name has this one in it, or is in it. A mere likeness would be pasted, too."""
    key = name_key(name)
    found = [own for own in unused if own and (key in name_key(own) or name_key(own) in key)]
    return found[0] if len(found) == 1 else "YOURS"
