"""The function of docs/how-to/data.md that loads a data set of OpenML works with what scikit-learn returns."""

import pandas as pd
import pytest
import sklearn.datasets

import p2pfl
from tests.manual.test_docs import blocks

pytestmark = pytest.mark.slow


@pytest.mark.smoke
def test_the_function_for_openml(tmp_path, monkeypatch) -> None:
    def fetch_openml(name, *, version, return_X_y, as_frame):  # noqa: N803 - scikit-learn's name
        """Without a download: a frame with numbers and categories, and labels that are categories."""
        x, y = sklearn.datasets.load_breast_cancer(return_X_y=return_X_y, as_frame=as_frame)
        kinds = pd.Categorical(["ab"[row % 2] for row in x.index])
        return x.assign(kind=kinds), y.map({0: "bad", 1: "good"}).astype("category")

    monkeypatch.setattr(sklearn.datasets, "fetch_openml", fetch_openml)
    (program,) = (block for block in blocks("docs/how-to/data.md", "python") if "fetch_openml" in block)
    (file := tmp_path / "public.py").write_text(program)
    outcome = p2pfl.simulate("digits", settings={"data.source": f"{file}:credit", "course.rounds": 5})
    assert outcome.rounds[-1].metrics["accuracy"] > 0.9
