"""The tables of what leaves a site, in docs/explanation/privacy.md, show each thing with a course that sends it."""

import pytest

from p2pfl.course.catalogue import CATALOGUE
from p2pfl.course.policy.disclosures import DISCLOSURES
from p2pfl.course.policy.terms import Terms
from tests.reference.pages import what_else_leaves, what_leaves


def rows(table: str) -> list[list[str]]:
    return [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]


def test_no_row_says_no_throughout() -> None:
    assert not [what for what, _, *forms in rows(what_leaves()) if set(forms) == {"no"}]


def test_all_that_can_leave_has_a_row() -> None:
    shown = [row[0] for row in rows(what_leaves())] + [row[1] for row in rows(what_else_leaves())]
    assert {what.partition(" (")[0] for what in shown} == {each.what for each in DISCLOSURES}


def test_each_algorithm_that_sends_something_of_its_own_is_named() -> None:
    special = rows(what_else_leaves())
    for name in CATALOGUE:
        terms = Terms({"course": {"name": name}})
        sent = {each.what for each in DISCLOSURES if each.how(terms)}
        for what in sent & {row[1] for row in special}:
            assert any(f"`{name}`" in row[0] for row in special if row[1] == what), (name, what)


@pytest.mark.parametrize(
    ("name", "parts"), [("fedsage", ("generator", "embeddings", "gradients")), ("fedgc", ("embeddings",))]
)
def test_data_of_single_rows_are_shown_with_their_readers(name: str, parts: tuple[str, ...]) -> None:
    ((_, what, to, form),) = (row for row in rows(what_else_leaves()) if f"`{name}`" in row[0])
    assert all(part in what for part in parts)
    assert "the server" in to and "other site" in to and form != "no"
