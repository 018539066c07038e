from p2pfl.app.course.catalogue import ALGORITHMS


def test_each_course_is_where_the_catalogue_says() -> None:
    assert {name: course.name for name, course in ALGORITHMS.items()} == {name: name for name in ALGORITHMS}


def test_names_that_are_no_course() -> None:
    assert "fedsgd" not in ALGORITHMS
    assert 7 not in ALGORITHMS
    assert ALGORITHMS.get("fedsgd") is None
