"""What a host says that it runs on."""

import platform
from importlib.metadata import PackageNotFoundError

import pytest
import torch

from p2pfl.host import version_info
from p2pfl.host.version_info import own_software
from p2pfl.link.encrypted.handshake import PROTOCOL


def test_it_is_what_runs() -> None:
    own = own_software()
    assert own.torch in (torch.__version__, torch.__version__.partition("+")[0])  # PyPI's metadata omits the build
    assert own.python == platform.python_version()
    assert own.protocol == str(PROTOCOL)


def test_a_folder_of_sources_has_no_version(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(distribution: str) -> str:
        raise PackageNotFoundError(distribution)

    monkeypatch.setattr(version_info, "version", missing)
    monkeypatch.setattr(version_info, "_version", version_info._version.__wrapped__)  # without its cache
    assert own_software().p2pfl == "unknown"
