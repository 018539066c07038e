"""XGBoost's former objective for several classes, which `boost` has. XGBoost 3.5.1 has another second derivative."""

import numpy as np
from scipy.special import softmax


def softmax_derivatives(scores, rows):
    chances = softmax(scores, axis=1)
    is_label = np.eye(scores.shape[1])[rows.get_label().astype(int)]
    return chances - is_label, 2 * chances * (1 - chances)
