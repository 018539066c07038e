"""Looks at a table as a person would before training on it, and proposes the settings of [data] with their reasons."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import polars as pl

from p2pfl.data.changes import is_mostly_other
from p2pfl.data.held_out import RowUnits
from p2pfl.data.names import listed, matches
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.cells import Grid, read_grid
from p2pfl.data.table_readers.column import Column, is_of_names
from p2pfl.data.table_readers.decision import Decision
from p2pfl.data.table_readers.declared import GUESSED
from p2pfl.data.table_readers.features import read_columns
from p2pfl.data.table_readers.guessing import MISSING
from p2pfl.data.table_readers.ids import is_id, person_column
from p2pfl.data.table_readers.numerals import GAPS
from p2pfl.data.table_readers.seasons import with_calendar
from p2pfl.errors import ConfigError

__all__ = ["survey"]

_LABELS = ("label", "labels", "target", "class", "outcome", "diagnosis", "result", "y")
"""Usual names of the column to predict."""
_OF_CLASSES = re.compile(r"(?i)class|label|category|type|species")
_ID = re.compile(r"(?i:index|(.*[\W_])?(id|ids|key|mrn|uuid|unnamed: \d+))|.*[a-z]I[Dd]")  # id, patient_id, PassengerId
_NUMBERED = re.compile(r"(?i).*(number|[\W_](no|nr|num|code))\.?|no\.?|nr\.?|row")  # may be an id, or a count
_NUMBER = r"^[+-]?[\d.,' ]*\d[.,]?([eE][+-]?\d+)?$"
_NO_VALUE = re.compile(r"\D+|[09./ :-]+")  # words, and 0000-00-00; a text such as <5 is left for the reader to refuse
_CLASSES = 10  # whole numbers with more values than this are a quantity
_CODES = 20  # a column with up to so many values can be read as categories
_ODD = 8  # different texts among numbers that count as missing
_MANY = 50  # rows; from here on, numbers that are all different and close together count the rows
_CELLS = 1 << 26  # numbers in the one-hot encoding of one column
_FEWEST_ALIKE = 20  # rows; among fewer, a category often occurs only once
_WORDS = 4  # in the average cell of free text
_SHARED = 10  # rows that share the average value of a category
_FREE_TEXT = "is free text; p2pfl init --data.text learns from it instead"
_PERSON = (
    "This column seems to name persons with several rows; if it does not, remove the setting.\n"
    "A person's rows are held out together, min_rows counts persons, and the ids never leave."
)
_Times = npt.NDArray[np.float64]

_OF_BIRTH = re.compile(r"(?i)birth|born|dob|geb|naiss|nac")
_OF_TIME = re.compile(r"(?i)year|month|week|day|hour|date|time|timestamp|period")
_FEWEST_TIMES = 20
_FEWEST_ROWS = 200  # to learn 19 more features from, unless the table is a series
_EVEN = 0.75  # of the steps of a series are alike; weekends and holidays may be missing
_SERIES = (
    "The rows are a series in time, so the latest period is held out, as new rows will come later still.\n"
    "Rows drawn at random would have their neighbours among the training rows. If it is no series, remove the setting."
)
_START = "The held-out period begins here at every site. It is rounded from this table, and every site gets it."
_CALENDAR = "These dates also give their weekday and their month."


def survey(
    path: Path, spec: DataSpec, *, label: str | None, min_rows: int = 0, binary: bool = False, features: bool = True
) -> list[Decision]:
    """The settings with which a table can be trained on. `spec`: what the user has set.

    `label`: empty if not given, and None if the method has none. `min_rows`: the persons who must share a text, if
    the settings are to list it. `binary`: whether the method takes no more than two classes. `features`: whether
    it needs any. Then free text becomes `text`, if there is nothing else to learn from.
    Raises ConfigError if the file cannot be read, or if it lacks a column that `spec` names.
    """
    grid = read_grid(path, [label] if label else (), spec.names)
    grid = with_calendar(path, grid, spec)
    unreadable = [name for name, cells in grid.columns.items() if cells.dtype.is_nested() or cells.dtype == pl.Binary]
    left_out = (*unreadable, *matches(spec.drop, grid.columns).values())
    times = matches(filter(None, [spec.time]), grid.columns).values()
    texts = {name: cells.cast(pl.String) for name, cells in grid.columns.items() if name not in unreadable}
    ids = [name for name, cells in texts.items() if is_id(name, cells)]
    taken = matches([label or "", *times, spec.text_column, *spec.categories], texts).values()
    person = matches([spec.person], texts).get(spec.person) if spec.person else None
    person = person or person_column({name: texts[name] for name in ids if name not in taken})
    decisions = [Decision("person", person, _PERSON)] * bool(person and not spec.person)
    if spec.smiles or spec.task == "language":
        return decisions
    if label == "":
        decisions.append(_label(grid, (*left_out, spec.text, *times, *ids, *filter(None, [person]))))
    label = str(decisions[-1].value) if label == "" else label or ""
    reading = replace(spec, label=label, drop=(*spec.drop, *unreadable), missing="fill", task="classification")
    columns = read_columns(path, reading, grid=grid)
    _refuse_stray_rows(columns, label, spec)
    target = columns.pop(label) if label else None
    decisions += _task(target, spec, 2 if binary else _CLASSES) if target else ()
    decisions += _labelled_classes(grid, label, lists=not min_rows) if label and not spec.labels else ()
    if spec.text:
        return decisions
    timed = list(time_settings(columns, spec, persons=bool(person), noisy=bool(min_rows)))
    named = {*matches(filter(None, [spec.group, spec.person]), columns).values(), *times, *spec.categories}
    columns = {name: column for name, column in columns.items() if name not in named}
    dropped = dict.fromkeys(unreadable, "has lists or bytes in its cells")
    dropped |= {name: why for name, column in columns.items() if (why := _useless(column))}
    persons = texts[person] if person else pl.Series(grid.lines)
    rare = "has mostly values that are too rare to leave a site; if they are public, list them in data.categories"
    keys = persons.gather(grid.lines.searchsorted(next(iter(columns.values())).lines)) if columns else persons
    dropped |= {name: rare for name, each in columns.items() if name not in dropped and _is_rare(each, keys)}
    dropped |= {name: "is an id" for name in columns if name in ids or (person and _is_alias(texts[name], persons))}
    mixed = {name: odd for name, column in columns.items() if name not in dropped and (odd := _odd_texts(column))}
    codes = [name for name, each in columns.items() if name not in dropped and _has_codes(each, mixed.get(name, []))]
    dropped |= {
        name: "mixes numbers and many texts" for name, odd in mixed.items() if name not in codes and len(odd) > _ODD
    }
    for name, odd in mixed.items():
        sharing = (persons.filter(texts[name].str.strip_chars() == text).n_unique() for text in odd)
        if name not in (*codes, *dropped) and min(sharing) < min_rows:
            dropped[name] = "has rare texts among its numbers; if they are public, list them in data.missing_values"
    markers = {name: list(filter(_NO_VALUE.fullmatch, odd)) for name, odd in mixed.items()}
    gaps = {name: odd for name, odd in markers.items() if odd and name not in (*codes, *dropped)}
    kept = [column for name, column in columns.items() if name not in dropped]
    free = [name for name, why in dropped.items() if why == _FREE_TEXT]
    if features and free and not spec.categories and all(column.dates is not None for column in kept):
        text = max(free, key=lambda name: int(columns[name].cells.str.len_chars().sum()))
        return [*decisions, Decision("text", text, "The model learns from this column of free text alone.")]
    return [*decisions, *timed, *_of_columns(spec, dropped, codes, gaps, kept, target), _missing(kept)]


def _refuse_stray_rows(columns: Mapping[str, Column], label: str, spec: DataSpec) -> None:
    """Raise ConfigError for a footer, or for units below the header. The proposals would make an example of them."""
    if spec.labels:  # the reader refuses other classes, and the user may list a rare one
        return
    known = {name: _stray_texts(each) for name, each in columns.items()}
    strays = {name: texts for name, texts in known.items() if texts is not None}
    for row in (-1, 0):
        cells = {name: columns[name].raw.cast(pl.String).str.strip_chars()[row] for name in strays}
        odd = [name for name, cell in cells.items() if cell in strays[name]]
        unusual = {*odd, *(name for name, cell in cells.items() if not cell)}
        if odd and (not label or label in odd) and len(unusual) > max(1, len(strays) / 2):
            problem = f"is {cells[odd[0]]!r}, and the line is unlike all others, as a footer or a line of units is"
            raise columns[odd[0]].error(row, problem, "remove the line, or correct its cells")


def _stray_texts(column: Column) -> list[str] | None:
    """The texts that occur once among numbers, dates or categories. None if any text may, as among names."""
    if column.numerals is not None or column.dates is not None:
        return [text for text in _odd_texts(column) if (column.cells == text).sum() == 1]
    has_categories = not is_of_names(column.cells.n_unique(), len(column.cells)) and len(column.cells) >= _FEWEST_ALIKE
    return column.cells.filter(column.cells.is_unique()).drop_nulls().to_list() if has_categories else None


def _labelled_classes(grid: Grid, label: str, *, lists: bool) -> Iterator[Decision]:
    """The two classes of a file with value labels in the order of their codes, and the later one as the event."""
    name = matches([label], grid.columns).get(label, label)
    levels = grid.declared.get(name, GUESSED).levels
    classes = [level for level in levels if (grid.columns[name].cast(pl.String) == level).any()]
    if len(classes) == 2 and classes != sorted(classes):
        yield from [Decision("labels", classes, "The classes in the order of their codes in the file.")] * lists
        yield Decision("course.event", classes[1], "The class with the higher code in the file.")


def _is_rare(column: Column, persons: pl.Series) -> bool:
    """Whether most rows have a text that so few persons share that it would count as "other"."""
    if column.numerals is not None or column.dates is not None:
        return False
    rows = pl.DataFrame({"value": column.cells, "person": persons}).drop_nulls("value")
    counts = rows.group_by("value").agg(pl.len(), pl.col("person").n_unique())
    rare = counts.filter(pl.col("person") < _SHARED)["len"].to_list()
    return len(rare) < len(counts) and is_mostly_other(rare, len(persons))


def _label(grid: Grid, left_out: Sequence[str]) -> Decision:
    names = [name for name, cells in grid.columns.items() if name not in left_out and cells.count()] or ["label"]
    usual = next((name for name in names if name.strip().lower() in _LABELS), None)
    reason = "has a usual name for it" if usual else "is the last one; if another is right, change it"
    return Decision("label", usual or names[-1], f"The column to predict. It {reason}.")


def _task(label: Column, spec: DataSpec, classes: int) -> Iterator[Decision]:
    numbers = None if spec.labels or label.numerals is None or _odd_texts(label) else label.numbers()
    if numbers is None:
        return
    values = np.unique(numbers[~np.isnan(numbers)])
    named = bool(_OF_CLASSES.search(label.name)) and not is_of_names(len(values), len(numbers))
    if (values % 1).any() or is_of_names(len(values), len(numbers)) or (len(values) > classes and not named):
        reason = f"The label has {len(values)} different numbers, so the model predicts a number."
        yield Decision("task", "regression", reason)
    else:
        reason = f'The label has only {len(values)} different numbers; if they are a quantity, write "regression".'
        yield Decision("task", "classification", reason)


def _useless(column: Column) -> str:
    """Why a column tells nothing about other rows; empty if it may."""
    cells = column.cells.drop_nulls()
    if not len(cells):
        return "is empty"
    values = cells.n_unique()
    if column.dates is not None:
        return ""
    if (_ID.fullmatch(column.name) or not column.name) and (values > _CODES or is_of_names(values, len(cells))):
        return "is an id"
    if column.numerals is not None:
        return "is an id" if _counts_rows(column, values) else ""
    words = float(np.mean(cells.head(1000).str.count_matches(r"\S+").to_numpy()))
    if words >= _WORDS and len(cells) < _SHARED * values:
        return _FREE_TEXT
    many = is_of_names(values, len(cells)) or values * len(cells) > _CELLS
    return "has too many different texts, as ids and names do" if many else ""


def _is_alias(cells: pl.Series, persons: pl.Series) -> bool:
    """Whether a column has one text or long number for each person, and no two persons share it."""
    count = persons.n_unique()
    alike = (
        _CLASSES <= count < len(persons)
        and cells.n_unique() == count == pl.DataFrame({"a": cells, "b": persons}).n_unique()
    )
    return alike and not cells.str.contains(r"^-?\d{0,6}([.,]\d*)?$").all()  # such as an income


def _counts_rows(column: Column, values: int) -> bool:
    assert column.numerals is not None
    numbers, wrong = column.numerals.values()
    numbers = numbers[~np.isnan(numbers)]
    if wrong is not None or (numbers % 1).any() or not is_of_names(values, len(numbers)):
        return False
    marked = np.ptp(numbers) < 2 * values or column.name.lower().endswith(("id", "index"))
    return bool(values == len(numbers) >= _MANY and marked) or _NUMBERED.fullmatch(column.name) is not None


def _odd_texts(column: Column) -> list[str]:
    """The different texts that keep a column of mostly numbers or dates from being read."""
    if column.numerals is not None and column.numerals.unclear is None and column.numerals.values()[1] is not None:
        cells = column.numerals.cells
        odd = column.raw.cast(pl.String).filter(~cells.str.contains(_NUMBER).fill_null(value=True))
    elif column.dates is not None and column.dates.unclear is None:
        wrong = np.isnan(column.dates.values()[0]) & column.cells.is_not_null().to_numpy()
        odd = column.raw.cast(pl.String).filter(pl.Series(wrong))
    else:
        return []
    return odd.str.strip_chars().unique(maintain_order=True).to_list()


def _has_codes(column: Column, odd: Sequence[str]) -> bool:
    """Whether the numbers of a column are names: a key with a few values, or a few numbers among texts such as 3+."""
    is_mixed = column.cells.is_in(odd).sum() > 1  # one mistyped cell must not turn a quantity into names
    may_name = is_mixed or bool(_ID.fullmatch(column.name))
    return column.numerals is not None and may_name and column.cells.n_unique() <= _CODES


def _of_columns(
    spec: DataSpec,
    dropped: Mapping[str, str],
    codes: Sequence[str],
    gaps: Mapping[str, Sequence[str]],
    kept: Sequence[Column],
    label: Column | None,
) -> Iterator[Decision]:
    if dropped:
        reasons = "\n".join(f"{name!r} {why}." for name, why in dropped.items())
        yield Decision("drop", [*spec.drop, *dropped], f"Columns that the model does not get:\n{reasons}")
    if codes:
        reason = f"The numbers in {listed(codes)} are read as names."
        yield Decision("categories", {**spec.categories, **{name: [] for name in codes}}, reason)
    if gaps:
        texts = list(dict.fromkeys(text for odd in gaps.values() for text in odd))
        reason = f"{listed(texts)} among the values of {listed(list(gaps))} count as missing, beside the usual texts."
        levels = {text.lower() for each in kept if not (each.numerals or each.dates) for text in each.seen()}
        for column in (each for each in kept if each.numerals or each.dates):
            levels -= {*column.raw.cast(pl.String).str.strip_chars().str.to_lowercase().unique()}
        classes = {each.lower() for each in label.seen()} if label and not (label.numerals or spec.labels) else set()
        if lost := [text for text in texts if text.lower() in classes]:
            both = f"{lost[0]!r} is a class of the label, but a missing value in {listed(list(gaps))}"
            raise ConfigError(both, remedy="list all classes with --data.labels")
        usual = [text for text in (*MISSING, *GAPS) if text not in levels | classes]  # "unknown" may be a category
        yield Decision("missing_values", [*(spec.missing_values or usual), *texts], reason)


def _missing(columns: Sequence[Column]) -> Decision:
    cells = sum(column.cells.null_count() for column in columns)
    here = f"This table has {cells} empty cells" if cells else "Other sites may have empty cells"
    return Decision("missing", "fill", f'{here}. They get the mean of all sites; "drop" would leave their rows out.')


def time_settings(columns: Mapping[str, Column], spec: DataSpec, *, persons: bool, noisy: bool) -> Iterator[Decision]:
    """The settings timeline, test_from and calendar. `persons`: whether the table names them, so they are held out."""
    times = {name: found for name, column in columns.items() if (found := _times(column, spec)) is not None}
    series = (name for name, each in times.items() if _is_series(each, dated=columns[name].dates is not None))
    name = matches([spec.timeline], columns).get(spec.timeline) if spec.timeline else next(series, None)
    if name is not None and not persons:
        yield Decision("timeline", name, _SERIES)
        if noisy and (own := columns[name].numbers()) is not None:
            yield Decision("test_from", _start(own, spec.test_share, dated=columns[name].dates is not None), _START)
    dated = [each for each in times if columns[each].dates is not None and np.ptp(times[each]) >= _FEWEST_TIMES]
    if calendar := [each for each in dated if each == name or len(times[each]) >= _FEWEST_ROWS]:
        yield Decision("calendar", calendar, _CALENDAR)


def _times(column: Column, spec: DataSpec) -> _Times | None:
    """The known times of a column that may say when its rows happened."""
    if column.dates is not None and not _OF_BIRTH.search(column.name):
        times, clear = (
            column.dates.values()[0],
            column.dates.unclear is None and (spec.dates or not column.dates.reason),
        )
    elif column.numerals is not None and _OF_TIME.fullmatch(column.name):
        (times, wrong), clear = column.numerals.values(), column.numerals.unclear is None
        clear &= wrong is None
    else:
        return None
    known = times[~np.isnan(times)]
    return known if clear and len(known) > 0.9 * len(times) else None


def _is_series(times: _Times, *, dated: bool) -> bool:
    """Dates are a series if they are in order or have even steps. Other numbers need both."""
    steps, changes = np.diff(np.unique(times)), np.diff(times)
    if len(steps) < _FEWEST_TIMES:
        return False
    even = np.isclose(steps, np.median(steps), rtol=0.1).mean() >= _EVEN
    ordered = (changes >= 0).all() or (changes <= 0).all()
    return bool(even or ordered if dated else even and ordered)


def _start(times: _Times, share: float, *, dated: bool) -> str:
    """A round time from which on there is about this share of the rows.

    >>> _start(np.arange(1000.0), 0.2, dated=True), _start(np.arange(1950.0, 2000), 0.2, dated=False)
    ('1972-01-01', '1990')
    """
    start = RowUnits("times", times).first_held(share)
    if not dated:
        return np.format_float_positional(start, trim="-")
    starts = (np.datetime64(round(start * 86_400), "s").astype(f"M8[{unit}]").astype("M8[s]") for unit in "YMDh")
    near = (each for each in starts if (times >= each.astype(float) / 86_400).mean() <= 1.5 * share)
    return str(next(near, np.datetime64(round(start * 86_400), "s"))).removesuffix("T00:00:00")
