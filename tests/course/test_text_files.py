"""Files that users write are read with a byte-order mark, in capitals and in quotes as well."""

import pytest

from p2pfl.course.config import load_config
from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.link.trust import AllowList
from p2pfl.topology.file import load


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_files_of_text_may_have_a_mark(tmp_path, encoding):
    def saved(name, text):
        path = tmp_path / name
        path.write_bytes(text.replace("\n", "\r\n").encode(encoding))
        path.chmod(0o600)
        return path

    assert load_config(saved("course.toml", '# Ä course\n[course]\nname = "fedavg"\n')).course.name == "fedavg"
    assert load(saved("topology.toml", 'family = "ring"\nn = 5\n')).schedule.n == 5
    assert NetworkKey.load(saved("network.key", 32 * "AB" + "\n")).secret == 32 * b"\xab"
    peers = [Identity.generate().peer_id for _ in range(2)]
    listed = saved("allowed.txt", f'# wér may join\n\n  {peers[0].upper()} # hospital 1\n"{peers[1]}",\n')
    assert AllowList(file=listed).ids == set(peers)
