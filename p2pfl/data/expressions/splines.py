"""The bases of splines with fixed knots. They equal those of `bs` and `ns` in R, also beyond the bounds."""

from collections.abc import Sequence

import numpy as np

from p2pfl.data.site_column import Numbers

__all__ = ["b_spline", "natural_spline"]


def b_spline(x: Numbers, knots: Sequence[float], bounds: Sequence[float], degree: int, derivative: int = 0) -> Numbers:
    """(rows, knots + degree) All B-splines but the first, by the recursion of Cox and de Boor."""
    edges = np.array([*[bounds[0]] * (degree + 1), *knots, *[bounds[1]] * (degree + 1)])
    basis: Numbers = np.eye(len(edges) - 1)[degree + np.searchsorted(knots, x, side="right")]
    for order in range(1, degree + 1):
        widths = edges[order:] - edges[:-order]
        basis = basis / np.where(widths > 0, widths, np.inf)
        if order > degree - derivative:
            basis = order * (basis[:, :-1] - basis[:, 1:])
        else:
            rising, falling = x[:, None] - edges[: -order - 1], edges[order + 1 :] - x[:, None]
            basis = rising * basis[:, :-1] + falling * basis[:, 1:]
    return basis[:, 1:]


def natural_spline(x: Numbers, knots: Sequence[float], bounds: Sequence[float]) -> Numbers:
    """(rows, knots + 1) The cubic splines that have no curvature at the bounds, and are straight beyond them."""
    inside = x.clip(bounds[0], bounds[1])
    basis = b_spline(inside, knots, bounds, 3) + (x - inside)[:, None] * b_spline(inside, knots, bounds, 3, 1)
    curvature = b_spline(np.array(bounds), knots, bounds, 3, 2) + 0.0  # a negative zero would flip a reflection
    return np.asarray(basis @ np.linalg.qr(curvature.T, mode="complete")[0][:, 2:])
