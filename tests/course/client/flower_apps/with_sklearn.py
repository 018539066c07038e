"""A scikit-learn client in the usual style: a logistic regression that starts from the received coefficients."""

import warnings

import numpy as np
from flwr.client import NumPyClient
from sklearn.datasets import load_digits
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss


class RegressionClient(NumPyClient):
    def __init__(self, partition, partitions):
        images, classes = load_digits(return_X_y=True)
        self.x, self.y = images[partition::partitions] / 16, classes[partition::partitions]
        self.model = LogisticRegression(max_iter=3, warm_start=True)
        self.model.classes_ = np.arange(10)

    def fit(self, parameters, config):
        self.model.coef_, self.model.intercept_ = parameters
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", ConvergenceWarning)
            self.model.fit(self.x, self.y)
        return [self.model.coef_, self.model.intercept_], len(self.x), {}

    def evaluate(self, parameters, config):
        self.model.coef_, self.model.intercept_ = parameters
        loss = float(log_loss(self.y, self.model.predict_proba(self.x), labels=np.arange(10)))
        return loss, len(self.x), {"accuracy": float(self.model.score(self.x, self.y))}


def client_fn(cid: str):
    return RegressionClient(int(cid), 3).to_client()
