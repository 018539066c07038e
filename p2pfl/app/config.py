"""The public import path of app/course/config.py."""

from p2pfl.app.course.config import (
    Config,
    TopologySpec,
    check_config,
    course_hash,
    course_text,
    from_mapping,
    is_course_file,
    load_config,
    read_config,
    stored_course,
    to_mapping,
    with_topology,
)

__all__ = [
    "Config", "TopologySpec", "check_config", "course_hash", "course_text", "from_mapping", "is_course_file",
    "load_config", "read_config", "stored_course", "to_mapping", "with_topology",
]  # fmt: skip
