"""Reading frames keeps no local variable alive."""

import gc
import weakref

from p2pfl.system.frames import outermost_code


def test_the_outermost_code_is_found_without_holding_its_callers():
    """`break` ends a loop of rounds by dropping its iterator, which is such a variable."""

    def caller():
        local = set()
        assert outermost_code() is not None
        return weakref.ref(local)

    gc.disable()
    try:
        assert caller()() is None
    finally:
        gc.enable()
