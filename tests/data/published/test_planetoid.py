"""A graph in Planetoid's format, written by Python 2."""

import base64
import zlib
from pathlib import Path

import pytest

from p2pfl.data.published.planetoid import is_planetoid, read_planetoid
from p2pfl.errors import ConfigError

# Seven nodes in a row. Number 5 has no features. 0 and 1 are for training; 6 and 4, in this order, are for testing.
# Written by Python 2.7 with cPickle, numpy 1.16 and scipy 1.2, in protocol 2, like the files of Cora.
FILES = {
    "allx": """
        eNp9kL1OwzAUhe38tTW/Aw8RlgyIEYnOWMqA5DlyHKNYIqmv7UjNgBSGgngL3hQuTRGCgSMfe/Dxd648RcorY8fCW+m8LpR3DF11MjizZUAv
        nyF6gjgXC9M3RmkPieqHDl+ojdNFNzwGI52TI6ucVpveBzeowCCdU6xv5lvIONkJWr/ewyLnlKe7Q6AJo9UMliIy15xwioFVzmNBb8qyvPtA
        7TdOQv0mLgiKoiMy6+sMtUgaGSSwNm1/ao7mmhbJD9/k4//I0y3C1rjQE/p9jeRlJ7fWmT7ACb8SWeVbaTWc8oTHLyLDP7HBwdmv4vND8erP
        vDE63c871MUnk1hwgQ==
    """,
    "ally": """
        eNprYErOK80tqNRLzi9K1cstzSnJTCwqSqzkii9KTc7PKy4pKk0u4SpkhKjiykuByBYyeTO0hjImtQcVMmt4M3qzeDO1QZWklFQWpHIVsoQy
        ZZp4M3gzApWwangzhzLa+Pn5ef0HAjDhzVCS1BmqwMiAAIxINIxdkqQHAK9WL1g=
    """,
    "y": """
        eNprYErOK80tqNRLzi9K1cstzSnJTCwqSqzkii9KTc7PKy4pKk0u4SpkhKjiykuByBYyeTO0hjImtQcVMmt4M3ozeTO1QZWklFQWpHIVsoQy
        ZZp4M3gzApWwangzhzLa+Pn5ef0HAjDhzVCS1BkqwMiAACB2SZIeAMgXL0Q=
    """,
    "tx": """
        eNp1j79OwzAQxm2nTVNT/jxGWDIgRobOWMqA5DlyHFe21KQ+25GaAQmGgPpWPApvAm5DhRj4pLvlvvt9dy9EemnsUHgrnFeF9I7GqloRnNlT
        wLevQJ4hyfnCdI2RysNMdn0bN+TOqaLtt8EI58RAK6fkrvPB9TJQmE8u2jXTFFKGRo7r9ydY5AwzMv4YmjBYRSHjxNwzxHA0LHOWcPxQluXj
        V9SpMRTqA88ImhRqPmtEEED1XP+iLya0jrTNmbb6n4bQxxqhz3WkZa3YW2e6AJfsjqeV18IquGKEJW88jb/b4OD6T9jNMSwZ9fLAV8ebcCxy
        uq2vi2+PfW9N
    """,
    "ty": """
        eNprYErOK80tqNRLzi9K1cstzSnJTCwqSqzkii9KTc7PKy4pKk0u4SpkhKjiykuByBYyeTO0hjImtQcVMmt4M3ozeTO1QZWklFQWpHIVsoQy
        ZZp4M3gzApWwangzhzLa+Pn5ef0HAjDhzVCS1BkqwAAEjFAMAiVJegDIFy9E
    """,
    "graph": """
        eNoNyDEOwyAMBdBiCG05CVMv8rfuFqLElSyhRFZgz9J7N+N7J7W29y5t6L4daZVvnX2s2kYy10r5TO1Dt1JS1+M6+r3NZ9zYAlyFY1sugQTE
        FjMcvMCz3TMIQRDYHhkeUbCwPRHZEkKdrz8NhSG2
    """,
}


def unpacked(part: str) -> bytes:
    return zlib.decompress(base64.b64decode(FILES[part]))


def write(folder: Path) -> Path:
    for part in FILES:
        (folder / f"ind.tiny.{part}").write_bytes(unpacked(part))
    (folder / "ind.tiny.test.index").write_text("6\n4\n")
    return folder


def test_a_folder_is_read_as_one_graph(tmp_path: Path) -> None:
    assert not is_planetoid(tmp_path)
    assert is_planetoid(write(tmp_path))
    found = read_planetoid(tmp_path)
    assert found["x"].tolist() == [
        [1, 0, 0],
        [0, 2, 0],
        [0, 0, 3],
        [4, 0, 5],
        [7, 0, 0],
        [0, 0, 0],
        [0, 0, 6],
    ]
    assert found["y"].tolist() == [0, 1, 1, 0, 0, 0, 1]
    assert found["train_mask"].nonzero()[0].tolist() == [0, 1]
    assert found["test_mask"].nonzero()[0].tolist() == [4, 6]
    links = {(a, b) for a, b in found["edges"].T.tolist() if a < b}
    assert links == {(0, 1), (1, 2), (2, 3), (3, 4), (4, 6)}


@pytest.mark.parametrize(
    ("part", "content", "sentence"),
    [
        ("tx", None, "has no file ind.tiny.tx; copy all eight files into the folder"),
        ("test.index", b"6\n4\nx\n", "its files do not fit each other .*; copy them again"),
        ("test.index", b"6\n4\n5\n", "its files do not fit each other .*; copy them again"),
        ("graph", unpacked("ty"), "its files do not fit each other .*; copy them again"),
        ("ally", unpacked("allx"), "ind.tiny.ally should hold an array of numbers"),
        ("allx", unpacked("ally"), "ind.tiny.allx should hold a sparse matrix"),
        ("graph", b"", "ind.tiny.graph cannot be read"),
    ],
)
def test_mistakes_are_told_in_one_line(tmp_path: Path, part: str, content: bytes | None, sentence: str) -> None:
    path = write(tmp_path) / f"ind.tiny.{part}"
    path.unlink() if content is None else path.write_bytes(content)
    with pytest.raises(ConfigError, match=sentence) as raised:
        read_planetoid(tmp_path)
    assert "\n" not in str(raised.value)
