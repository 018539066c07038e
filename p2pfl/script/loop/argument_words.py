"""Rewords advice for a program that has chosen its topology by the arguments of `Group`.

Courses word their messages for commands and course files, and so does a hub that refuses a site. Only the reader knows
what it has written, so each message is reworded on its way to the program.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import fields

from p2pfl.errors import P2pflError
from p2pfl.peer_protocol.member.options import GroupOptions
from p2pfl.privacy.policy import Policy

__all__ = ["advice_in_arguments", "in_arguments"]

_OF_OPTIONS = {
    r"(add )?--unmasked or (pass )?masked=False": r"\2masked=False",
    r"--(run|accept) \w+ or (?=\1=)": "",
    r"and --unmasked": "and masked=",
    r"--unmasked": "masked=False",
    r"--seat\b": "P2PFL_SEAT",
    r"--runs:": "folder:",
    r"--(run|peers|listen|folder|gone)(?![\w-])": r"\1=",
    r"--(course\.[\w.-]+)": r"\1",
}
_OF_SETTINGS = {  # A program with a course file has written these itself.
    r"topology\.n( \(it counts the server too\))?(?![\w=])": "sites=",
    r"topology\.family(?!=)": "topology=",
    r"course\.deadline_seconds(?!=)": "patience=",
    r'course\.privacy is "plain" here and \S+ there': "masked= is False here and True there",
    r'course\.privacy is \S+ here and "plain" there': "masked= is True here and False there",
    r", course\.fraction or .*? counts as a client|; for .p2pfl check.*|; course\.min_clients lets[^)]*": "",
    r', whose course must have model\.name = "script"': "",
}


def in_arguments(options: GroupOptions, text: str) -> str:
    """A message in the words of this program. One that has left the topology to its command keeps those words."""
    if not options.is_course_own:
        return text
    allow = "allow=" if options.node is None else "the allow= of your Node"
    words = {**_OF_OPTIONS, r"(--allow or )?--allow-file( ids\.txt)?": allow}
    if options.course is None:
        words |= _OF_SETTINGS
        family = options.course_settings["topology.family"]
        if family == "star":  # `topology.n` counts servers too.
            text = re.sub(r"(?<=topology\.n is )(\d+) here and (\d+)", _without_server, text)
        elif family == "hierarchy":
            text = text.replace("topology.n is", "sites=, plus the servers, is")
    for pattern, replacement in words.items():
        # The lookahead spares a command within backticks, which must run as it is.
        text = re.sub(rf"(?<!\w[/-])(?:{pattern})(?=[^`]*(?:`[^`]*`[^`]*)*$)", replacement, text)
    rules = "|".join(each.name.replace("_", "-") for each in fields(Policy))
    return re.sub(rf"(?<= )--({rules})\b(?![^`]*`)", lambda rule: f"the policy's {rule[1].replace('-', '_')}", text)


def _without_server(sizes: re.Match[str]) -> str:
    return f"{int(sizes[1]) - 1} here and {int(sizes[2]) - 1}"


@contextmanager
def advice_in_arguments(options: GroupOptions) -> Iterator[None]:
    """Reword the errors of a block."""
    try:
        yield
    except P2pflError as error:
        error.reword(lambda text: in_arguments(options, text))
        raise
