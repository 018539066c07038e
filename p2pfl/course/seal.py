"""Proves that this user's p2pfl stored the course of a run folder, while it worked in the present working folder.

The seal is a keyed hash, and its key is in the user's data folder. So nobody who sends a run folder can make one, and a
sealed folder may be copied or renamed. It covers the working folder, because import paths are relative to that.
"""

import hmac
import logging
import os
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import orjson

from p2pfl.course.run_files import SEAL
from p2pfl.crypto.keyfile import read_secret, write_secret
from p2pfl.errors import IdentityError
from p2pfl.journal.json_lines import object_of
from p2pfl.journal.owned import write_owned
from p2pfl.privacy.host_ledgers import usual_folder

__all__ = ["is_sealed", "seal"]

log = logging.getLogger("p2pfl.app")
_WHAT = "the key that seals runs"
_KEY_BYTES = 32
_FAILURES = (OSError, IdentityError, RuntimeError)  # RuntimeError: the user has no home folder


def seal(folder: Path, course: Mapping[str, Any]) -> None:
    """Seal the course that the user has started in a run folder, given as nested tables. A failure is a warning."""
    try:
        _make_key(_key_file())
        write_owned(folder / SEAL, _seal_of(course))
    except _FAILURES as error:
        mend = "set XDG_DATA_HOME to a folder that you can write"
        log.warning("%s is not sealed, so its code may need --code later (%s); %s", folder, error, mend)


def is_sealed(folder: Path) -> bool:
    """Whether course.json of a run folder has this user's seal for the working folder."""
    try:
        if not ((folder / SEAL).is_file() and _key_file().exists()):
            return False
        return hmac.compare_digest((folder / SEAL).read_bytes(), _seal_of(object_of(folder / "course.json")))
    except _FAILURES as error:
        log.warning("the seal of %s cannot be checked: %s", folder, error)
        return False


def _seal_of(course: Mapping[str, Any]) -> bytes:
    key = read_secret(_key_file(), _WHAT)
    if len(key) != _KEY_BYTES:
        raise IdentityError(f"{_WHAT}: {_key_file()} is damaged; delete it")
    content = os.fsencode(Path.cwd()) + b"\0" + orjson.dumps(course, option=orjson.OPT_SORT_KEYS)
    return hmac.new(key, content, "sha256").hexdigest().encode()


def _key_file() -> Path:
    return usual_folder().expanduser().with_name("seal.key")


def _make_key(file: Path) -> None:
    try:
        if not file.exists():
            write_secret(file, secrets.token_bytes(_KEY_BYTES), _WHAT)
    except IdentityError:
        if not file.exists():  # otherwise another process was faster
            raise
