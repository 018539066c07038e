"""The keywords of `p2pfl.join` and its kin: the options of `p2pfl client` with underscores, `course` and `roles`.

Editors and type checkers run no code. They read the stub beside this file, which `python -m tests.reference` writes.
"""

from __future__ import annotations

from pathlib import Path
from typing import TypedDict

from p2pfl.app.host.service.process_options import SiteOptions
from p2pfl.app.terminal.options import options_of
from p2pfl.node.own_roles import SeatRoles

__all__ = ["NodeKeywords"]

_HINTS = {each.field: each.hint for each in options_of(SiteOptions) if each.field not in ("peers", "dry_run")}
NodeKeywords = TypedDict("NodeKeywords", {"course": Path | None, "roles": SeatRoles | None, **_HINTS}, total=False)
