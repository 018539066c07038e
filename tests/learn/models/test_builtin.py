"""Built-in models: published parameter counts, and shapes."""

import numpy as np
import pytest
import torch

from p2pfl.data.dataset import Dataset
from p2pfl.errors import ConfigError
from p2pfl.learn.model_building import build_model
from p2pfl.learn.models.builtin import MODELS, CharLSTM, MatrixFactorization, cnn, logistic, mlp
from p2pfl.learn.params import Layout
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.training.batches import batches
from p2pfl.learn.training.train import fit


def test_the_cnn_of_the_fedavg_paper() -> None:
    assert Layout.of(cnn((1, 28, 28), 62)).numel == 1_690_046
    assert Layout.of(cnn((1, 28, 28), 10)).numel == 1_663_370  # "1,663,370 total parameters", McMahan et al., section 3


@pytest.mark.slow
def test_the_shakespeare_model_of_leaf() -> None:
    model = CharLSTM(outputs=80)
    assert Layout.of(model).numel == 80 * 8 + 4 * 256 * (8 + 256 + 2) + 4 * 256 * (256 + 256 + 2) + 257 * 80
    assert model(torch.randint(0, 80, (3, 80))).shape == (3, 80)


def test_the_small_ones() -> None:
    assert Layout.of(logistic((64,), 10)).numel == 650
    assert Layout.of(mlp((1, 8, 8), 10)).numel == 64 * 32 + 32 + 32 * 10 + 10
    assert Layout.of(mlp((64,), 10, hidden=(128,))).numel == 9_610
    assert mlp((1, 8, 8), 10, hidden=(5, 6))(torch.zeros(2, 1, 8, 8)).shape == (2, 10)
    assert cnn((3, 9, 13), 4, hidden=(5,))(torch.zeros(2, 3, 9, 13)).shape == (2, 4)


@pytest.mark.slow
def test_matrix_factorisation_learns_as_the_textbook_does() -> None:
    """Koren et al., 2009: e = r - r', q <- q + lr (e p - lambda q), p <- p + lr (e q - lambda p), and so the biases."""
    rng = np.random.default_rng(0)
    pairs = np.array([(user, item) for user in range(4) for item in range(5) if (user + item) % 3])
    given = rng.normal(3.0, 1.0, len(pairs)).astype(np.float32)
    x, y = torch.from_numpy(pairs), torch.from_numpy(given)
    data = Dataset("ratings", x, y, (), torch.arange(len(x)), torch.arange(0), sizes=(4, 5))
    model = build_model(ModelSpec("matrix-factorization", parameters={"rank": 2, "ridge": 0.3}), data, 0)
    spec, lr = TrainSpec(epochs=3, batch_size=1, lr=0.05), 2 * 0.05  # the gradient of a square has a factor of two
    found = fit(model.initial, model, data.train, spec, seed=5)
    mean, items, users = (view.numpy().copy() for view in model.layout.views(model.initial))
    for pair, rating in batches(data.train, spec, 5):
        u, i = pair[0].tolist()
        (a, p), (b, q) = (users[u, 0], users[u, 1:].copy()), (items[i, 0], items[i, 1:].copy())
        e = rating.item() - (mean + a + b + p @ q)
        mean += lr * e
        users[u] += lr * np.array([e - 0.3 * a, *(e * q - 0.3 * p)])
        items[i] += lr * np.array([e - 0.3 * b, *(e * p - 0.3 * q)])
    for view, expected in zip(model.layout.views(found.params), (mean, items, users), strict=True):
        np.testing.assert_allclose(view.numpy(), expected, rtol=1e-4, atol=1e-5)


def test_models_that_do_not_fit_their_data() -> None:
    with pytest.raises(ConfigError, match="matrix-factorization needs ratings"):
        MatrixFactorization()
    with pytest.raises(ConfigError, match="cnn needs images"):
        cnn((64,), 10)
    with pytest.raises(ConfigError, match="layers of one width"):
        CharLSTM(80, hidden=(256, 128))


def test_every_name_of_the_shelf() -> None:
    known = ["char-lstm", "cnn", "language-model", "logistic", "matrix-factorization", "mlp", "text-classifier"]
    known += ["image-classifier", "resnet8", "resnet18"]
    assert set(MODELS) == {*known, "transformer", "encoder-decoder", "gcn", "sage", "gat", "gin", "gpr"}
