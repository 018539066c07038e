"""A sign shows the address and port of a node, and only while it listens."""

import sys
import tempfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfl.link.tcp import port_signs
from p2pfl.link.tcp.port_signs import node_listens_at, put_up_signs


@pytest.mark.parametrize("abstract", sorted({False, sys.platform == "linux"}))
def test_a_sign_is_for_one_address_or_one_family(abstract: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    bound = [Mock(getsockname=Mock(return_value=name)) for name in (("203.0.113.5", 11), ("::", 12, 0, 0))]
    with tempfile.TemporaryDirectory() as folder:
        monkeypatch.setattr(port_signs, "_ABSTRACT", abstract)
        monkeypatch.setattr(tempfile, "tempdir", folder)
        with put_up_signs(bound):
            for host, port in (("203.0.113.5", 11), ("::ffff:203.0.113.5", 11), ("2001:db8::5", 12)):
                assert node_listens_at(host, port)
            for host, port in (("203.0.113.6", 11), ("203.0.113.5", 12), ("2001:db8::5", 11), ("hub", 12)):
                assert not node_listens_at(host, port)
        assert not node_listens_at("203.0.113.5", 11)
        assert not list(Path(folder).iterdir())
