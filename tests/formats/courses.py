"""Courses as earlier formats have stored them."""

import orjson

from p2pfl.course.config import to_mapping

FLAGS = {"former_split": 4, "former_visits": 5, "former_reading": 6, "former_ids": 7}
"""The first format that has each of them."""


def in_format(number, config):
    """The course.json of a run in this format. It lacks one setting, in place of all those that it did not know."""
    tables = orjson.loads(orjson.dumps(to_mapping(config)))
    del tables["data"]["reading"], tables["data"]["image_range"]
    if config.shape.settings.is_gossip and tables["course"]["weights"] == "equal":  # it was the default
        del tables["course"]["weights"]
    tables["data"] |= {flag: False for flag, since in FLAGS.items() if number >= since}
    return tables
