import pytest

from p2pfl.errors import ConfigError
from p2pfl.privacy.spec import PrivacySpec


def test_is_plain_by_default() -> None:
    assert PrivacySpec().plain
    assert not PrivacySpec(mode="ldp", noise_multiplier=1.0).plain


@pytest.mark.parametrize(
    ("given", "sentence"),
    [
        ({"mode": "magic"}, r"privacy\.mode is 'magic'; it must be one of plain, cdp, ldp, ddp, decor"),
        ({"mode": "cdp"}, "set either privacy.noise_multiplier or privacy.epsilon"),
        ({"mode": "cdp", "noise_multiplier": 1.0, "epsilon": 1.0}, "set either"),
        ({"noise_multiplier": 1.0, "clip": 2.0}, r"privacy\.clip, privacy\.noise_multiplier is set, .* set the mode"),
        ({"mode": "cdp", "noise_multiplier": -1.0}, "must not be negative, and be finite"),
        ({"mode": "cdp", "epsilon": float("inf")}, "be finite"),
        ({"mode": "cdp", "epsilon": float("nan")}, "be finite"),
        ({"mode": "cdp", "epsilon": 1.0, "clip": 0.0}, r"privacy\.clip is 0\.0; it must lie between 1e-12 and 1e\+12"),
        ({"mode": "cdp", "noise_multiplier": 1e-200}, r"privacy\.noise_multiplier is 1e-200; it must lie between"),
        ({"mode": "decor", "epsilon": 1.0, "correlated": 1e200}, r"privacy\.correlated is 1e\+200; it must lie"),
        ({"mode": "cdp", "epsilon": 1.0, "delta": 1.0}, r"privacy\.delta is 1\.0; it must lie in \[0, 1\)"),
        ({"mode": "cdp", "epsilon": 1.0, "adjacency": "x"}, "one of zero-out, replace-one"),
        ({"mode": "ldp", "epsilon": 1.0, "mechanism": "tree"}, "works only with privacy.mode = 'cdp'"),
        ({"mode": "ldp", "epsilon": 1.0, "quantile": 0.5}, "works only with privacy.mode = 'cdp'"),
        ({"mode": "cdp", "epsilon": 1.0, "mechanism": "tree", "quantile": 0.5}, "does not work with"),
    ],
)
def test_mistakes_are_named(given: dict, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        PrivacySpec(**given)


def test_settings_that_promise_less_than_they_seem_to_are_told() -> None:
    assert PrivacySpec().notes == PrivacySpec("ldp", epsilon=8.0, delta=1e-3).notes == []
    (large,) = PrivacySpec("ldp", epsilon=8.0, delta=0.01).notes
    assert large.startswith("privacy.delta is 0.01, and with that probability")
    (trusted,) = PrivacySpec("cdp", epsilon=8.0).notes
    assert "the server sees updates without noise" in trusted
