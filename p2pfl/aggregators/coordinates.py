"""Robust rules that treat each coordinate of the updates separately.

They take updates as rows, (n, d), and return (d,). `f` is the number of updates that may be malicious.

D. Yin, Y. Chen, K. Ramchandran, P. Bartlett: "Byzantine-Robust Distributed Learning: Towards Optimal Statistical
Rates", ICML 2018, https://arxiv.org/abs/1803.01498; the mean around the median is that of C. Xie, O. Koyejo, I. Gupta:
"Generalized Byzantine-tolerant SGD", 2018, https://arxiv.org/abs/1802.10116.
"""

from torch import Tensor

__all__ = ["mean_around_median", "median", "trimmed_mean"]


def median(rows: Tensor, f: int = 0) -> Tensor:
    """The median; of an even number, the mean of the middle two. `torch.median` would return the lower one.

    >>> import torch
    >>> median(torch.tensor([[1.0], [9.0], [2.0], [4.0]]))
    tensor([3.])
    """
    ordered, half = rows.sort(dim=0).values, len(rows) // 2
    return ordered[half] if len(rows) % 2 else (ordered[half - 1] + ordered[half]) / 2


def trimmed_mean(rows: Tensor, f: int) -> Tensor:
    """The mean without the f largest and the f smallest values."""
    return rows.sort(dim=0).values[f : len(rows) - f].mean(dim=0)


def mean_around_median(rows: Tensor, f: int) -> Tensor:
    """The mean of the n - f values that are closest to the median, the first among equals."""
    away = (rows - median(rows)).abs_()
    nearest = away.sort(dim=0, stable=True).indices[: len(rows) - f]
    return rows.gather(0, nearest).mean(dim=0)
