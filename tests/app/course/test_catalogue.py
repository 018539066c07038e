from p2pfl.app.course.catalogue import COURSES


def test_each_course_is_where_the_catalogue_says() -> None:
    assert {name: course.name for name, course in COURSES.items()} == {name: name for name in COURSES}


def test_names_that_are_no_course() -> None:
    assert "fedsgd" not in COURSES
    assert 7 not in COURSES
    assert COURSES.get("fedsgd") is None
