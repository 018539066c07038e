"""The tests of test_table.py, for the rows that need a process of their own."""

from tests.script.restarts.test_table import (  # noqa: F401
    pytestmark,
    test_a_killed_recipe_ends_as_a_hand_written_run_or_stops,
    test_a_recipe_would_show_a_lost_state,
    test_an_unbroken_run_ends_so_too,
    test_each_recipe_that_stops_has_a_mended_form,
)
