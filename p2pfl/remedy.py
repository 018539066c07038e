"""Names a setting in a message as its reader has written it: as an option of a command, or as an argument in Python."""

from string.templatelib import Interpolation, Template, convert
from typing import Literal, NamedTuple

__all__ = ["Remedy", "Wording", "render"]

Wording = Literal["command", "course_file", "arguments"]
"""The reader's way to choose a topology: by a command, by `Group(course=...)`, or by `Group(topology=...)`."""
_IN_PYTHON = {
    "allow_file": "allow=",
    "folder": "folder=",
    "gone": "gone=",
    "may_be_left_out": "may_be_left_out=True",
    "peers": "peers=",
    "run": "run=",
    "runs": "folder=",
    "seat": "P2PFL_SEAT",
    "unmasked": "masked=False",
}
_WITHOUT_COURSE_FILE = {"topology.family": "topology=", "topology.n": "sites="}


class Remedy(NamedTuple):
    """A setting that the reader can change: one of a course, of a site, or of its policy.

    >>> [Remedy("run", "b").spelt(wording) for wording in ("command", "arguments")]
    ['--run b', "run='b'"]
    """

    setting: str
    value: str | None = None

    def spelt(self, wording: Wording) -> str:
        is_of_course = "." in self.setting
        if wording == "command":
            option = f"--{self.setting.replace('_', '-')}"
            if self.value is not None:
                return f"{option} {self.value}"
            return self.setting if is_of_course else option
        if not is_of_course:
            name = _IN_PYTHON.get(self.setting, f"the policy's {self.setting}")
        elif wording == "arguments":
            name = _WITHOUT_COURSE_FILE.get(self.setting, self.setting)
        else:
            name = self.setting
        return name if self.value is None else f"{name.removesuffix('=')}={self.value!r}"


def render(message: object, wording: Wording) -> str:
    """The text of a message for one reader. A t-string may hold remedies, and other t-strings."""
    if isinstance(message, Remedy):
        return message.spelt(wording)
    if isinstance(message, Template):
        return "".join(render(part, wording) for part in message)
    if not isinstance(message, Interpolation):
        return str(message)
    if isinstance(message.value, Remedy | Template):
        return render(message.value, wording)
    return format(convert(message.value, message.conversion), message.format_spec)
