"""Text files whose bytes are tokens."""

import pytest

from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError

TEXT = "".join(f"{number:03d} é\n" for number in range(200))


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_the_end_of_the_text_is_for_testing_only(tmp_path, encoding, newline):
    (tmp_path / "a.TXT").write_text(TEXT, encoding, newline=newline)
    found, text = load_dataset(DataSpec(str(tmp_path / "a.TXT"), task="language", window=32)), TEXT.encode()
    x, y = found.batch(found.test_indices)
    assert (bytes(x.flatten().tolist()), bytes(y.flatten().tolist())) == (text[1120:1376], text[1121:1377])
    assert all(bytes(row) in text[:1120] for row in found.batch(found.train_indices)[1].tolist())


def test_a_short_or_missing_text_is_refused(tmp_path):
    (tmp_path / "a.txt").write_text("Too short.")
    for name, field in (("a.txt", "data.window"), ("b.txt", "data.source")):
        with pytest.raises(ConfigError, match=field):
            load_dataset(DataSpec(str(tmp_path / name), task="language"))
