"""`kmeans` against scikit-learn, and what it hides."""

import msgspec
import numpy as np
import pandas as pd
import pytest
from sklearn.cluster import KMeans
from sklearn.datasets import load_wine

import p2pfl
from p2pfl.data.site_table import SiteColumn, SiteTable
from p2pfl.errors import ConfigError, CourseError
from p2pfl.tables.methods.kmeans import KmeansSettings, Lloyd
from p2pfl.tables.models.clusters import Clusters, first_centres
from p2pfl.tables.variables.design import Design, Feature

pytestmark = pytest.mark.slow


def clustered(frame, n=4, family="star", **settings):
    course = {"course": {"name": "kmeans", **settings}, "topology": {"n": n, "family": family}}
    return msgspec.json.decode(p2pfl.simulate(course, data=frame).result, type=Clusters)


def table_of(frame):
    return SiteTable({name: SiteColumn(frame[name].to_numpy(float)) for name in frame})


def test_the_centres_are_those_of_the_best_run_of_lloyd_from_the_same_starts():
    wine = load_wine(as_frame=True).data
    result, points = clustered(wine, min_rows=0), ((wine - wine.mean()) / wine.std()).to_numpy()
    runs = [
        KMeans(3, init=np.array(start), n_init=1, tol=0).fit(points) for start in first_centres(result.design, 5, 3)
    ]
    best = min(runs, key=lambda run: run.inertia_)
    order = np.argsort(-np.bincount(best.labels_))
    np.testing.assert_allclose(result.centres, best.cluster_centers_[order], atol=1e-9, rtol=0)
    assert result.explained == pytest.approx(1 - best.inertia_ / (points**2).sum(), abs=1e-9)
    assert (order[result.scores(table_of(wine)).astype(int) - 1] == best.labels_).all()
    lines = result.files()["centres.csv"].decode().splitlines()
    assert float(lines[1].split(",")[2]) == pytest.approx(wine["alcohol"][best.labels_ == order[0]].mean())


def test_the_centres_are_the_same_bits_among_more_sites_without_a_server():
    wine = load_wine(as_frame=True).data
    assert clustered(wine, starts=1).centres == clustered(wine, 5, "full", starts=1).centres


def test_a_cluster_of_few_rows_is_not_published():
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"salary": [*rng.normal(50, 1, 97), 70, 70, 70]})
    assert clustered(frame, clusters=2, min_rows=0).sizes == [97, 3]
    result = clustered(frame, clusters=2)
    assert (result.sizes, len(result.notes)) == ([97], 1)
    (salary,), mean = result.design.features, frame["salary"][:97].mean()
    assert (result.design.rows, salary.mean, result.centres) == (97, pytest.approx(mean), [[pytest.approx(0)]])
    assert salary.deviation == 3.5 != frame["salary"].std()


def test_a_run_that_is_too_short_says_so():
    assert "course.rounds" in clustered(load_wine(as_frame=True).data, rounds=1).notes[0]


@pytest.mark.smoke
def test_bad_settings_questions_and_results_are_refused():
    with pytest.raises(ConfigError, match=r"course\.clusters"):
        KmeansSettings(clusters=0)
    design = Design(features=[Feature(name="a", deviation=1.0)])
    question = Lloyd(KmeansSettings(clusters=500)).begin(design, {})
    with pytest.raises(CourseError):
        Lloyd(KmeansSettings()).answer(question.content, table_of(pd.DataFrame({"a": [1.0]})))
    result = {"design": design, "centres": [[1, 2]], "sizes": [1], "explained": 0, "notes": []}
    with pytest.raises(msgspec.DecodeError):
        msgspec.json.decode(msgspec.json.encode(result), type=Lloyd.result)
