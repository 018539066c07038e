"""Accounting for DP-SGD by privacy loss distributions: the epsilon of many Gaussian steps on secret Poisson samples.

The privacy loss of one step is put on a grid, and steps are composed by Fourier transform: A. Koskela, J. Jälkö,
A. Honkela: "Computing Tight Differential Privacy Guarantees Using FFT", AISTATS 2020, https://arxiv.org/abs/1906.03049.
The mass between two points of the grid is divided between them so that no epsilon becomes smaller: V. Doroshenko and
others: "Connect the Dots: Tighter Discrete Approximations of Privacy Loss Distributions", PETS 2022,
https://arxiv.org/abs/2207.04380.

Neighbouring data have one example more or less, and the worse direction counts. All mass outside the grid, and an
allowance for the rounding of floats, are taken from delta. If too little of delta is left, as below 1e-11, the result
is the looser bound from the moments of the loss.
"""

import math
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl.privacy.gaussian import epsilon_of, mu_for

__all__ = ["Steps", "epsilon", "merged", "noise_multiplier"]

_Array = npt.NDArray[np.float64]

_FINENESS = 16  # points of the grid in one standard deviation of a step's loss
_MAX_STEP_POINTS, _MAX_POINTS = 1 << 15, 1 << 20  # of one step, and of their sum; beyond them the grid gets coarser
_MAX_LOSS = 500.0  # of one step; e to this power is still a float
_LEFT_OUT = 1e-4  # the share of delta for each tail that is cut off
_FLOAT_ERROR = 1e-15  # in delta, for each step
_TOLERANCE = 1.001  # twice this factor of a target epsilon may stay unused


class Steps(NamedTuple):
    """So many steps. Each draws every example with probability `rate`, and adds noise of `multiplier` times clip."""

    rate: float
    multiplier: float
    times: int


class _Loss(NamedTuple):
    """The privacy loss of a step that is taken `times` times. Its masses begin at the grid's point `first`."""

    first: int
    masses: _Array
    infinite: float
    times: int


def merged(steps: Iterable[Steps]) -> tuple[Steps, ...]:
    """The same steps with one entry for each rate and multiplier, sorted. Raises ValueError for impossible ones."""
    counts: dict[tuple[float, float], int] = {}
    for rate, multiplier, times in steps:
        if not (0 < rate <= 1 and 0 < multiplier < math.inf and times >= 0):
            raise ValueError(f"{times} steps at rate {rate} with noise multiplier {multiplier} are impossible")
        counts[rate, multiplier] = counts.get((rate, multiplier), 0) + times
    return tuple(Steps(*kind, times) for kind, times in sorted(counts.items()) if times)


def epsilon(steps: Iterable[Steps], delta: float) -> float:
    """An upper bound on the epsilon of all these steps together, at a delta in (0, 1).

    >>> round(epsilon([Steps(2048 / 60000, 2.15, 1172)], 1e-5), 2)
    2.39
    """
    return _epsilon(merged(steps), delta)


@lru_cache(maxsize=1024)
def noise_multiplier(target: float, delta: float, rate: float, times: int) -> float:
    """A noise multiplier with which so many steps cost at most epsilon = `target`, and hardly less.

    It has four digits, so that the last bits of a processor do not matter.
    """
    mu = mu_for(target, delta)
    low, high = 0.0, _four_digits(_TOLERANCE * math.sqrt(times) / mu)  # enough without any sampling
    guess = 1 / math.sqrt(math.log1p((mu / rate) ** 2 / times))  # by the central limit theorem
    slope, last = -1.0, None  # the search takes secants, on logarithmic scales
    while True:
        guess = _four_digits(guess)
        if not low < guess < high:
            guess = _four_digits(math.sqrt(low * high) or high / 2)
        if not low < guess < high:
            return high
        excess = math.log(_TOLERANCE * max(epsilon([Steps(rate, guess, times)], delta) / target, 1e-3))
        if abs(excess) < math.log(_TOLERANCE):
            return guess
        low, high = (guess, high) if excess > 0 else (low, guess)
        if last is not None:
            slope = min(-0.1, (excess - last[1]) / math.log(guess / last[0]))
        last, guess = (guess, excess), guess * math.exp(min(1.0, max(-1.0, -excess / slope)))


def _four_digits(number: float) -> float:
    return float(f"{number:.3e}")


@lru_cache(maxsize=4096)
def _epsilon(steps: tuple[Steps, ...], delta: float) -> float:
    unsampled = epsilon_of(math.sqrt(math.fsum(each.times / each.multiplier**2 for each in steps)), delta)
    if unsampled == 0 or all(each.rate == 1 for each in steps):
        return unsampled
    count = sum(each.times for each in steps)
    reach = math.sqrt(2 * (math.log(count / _LEFT_OUT) - math.log(delta)))  # of the noise, in standard deviations
    ranges = [_loss_at(each, np.array([-reach, reach + 1 / each.multiplier]) * each.multiplier) for each in steps]
    if max(np.abs(ends).max() for ends in ranges) > _MAX_LOSS:
        return unsampled
    deviation = math.sqrt(math.fsum(each.times * _variance(each) for each in steps))
    widest = max(float(high - low) for low, high in ranges)
    width = max(deviation / math.sqrt(count) / _FINENESS, widest / _MAX_STEP_POINTS, 32 * deviation / _MAX_POINTS, 1e-9)
    pairs = [_on_grid(each, ends, width) for each, ends in zip(steps, ranges, strict=True)]
    scale = max(deviation, width)
    return min(unsampled, max(_composed(losses, width, scale, delta) for losses in zip(*pairs, strict=True)))


def _loss_at(steps: Steps, outputs: _Array) -> _Array:
    """The log of how much likelier these outputs are with the example, whose clipped gradient is 1, than without."""
    absent = math.log1p(-steps.rate) if steps.rate < 1 else -math.inf
    return np.asarray(np.logaddexp(absent, math.log(steps.rate) + (outputs - 0.5) / steps.multiplier**2))


def _variance(steps: Steps) -> float:
    """The approximate variance of one step's loss. Only the width of the grid depends on it."""
    normal = np.linspace(-8, 8, 161)
    density = np.exp(-(normal**2) / 2)
    weights = np.concatenate([(1 - steps.rate) * density, steps.rate * density]) / density.sum()
    losses = _loss_at(steps, np.concatenate([normal * steps.multiplier, normal * steps.multiplier + 1]))
    return float(weights @ (losses - weights @ losses) ** 2)


def _on_grid(steps: Steps, ends: _Array, width: float) -> tuple[_Loss, _Loss]:
    """The loss of one step between `ends`, if an example is removed, and if one is added."""
    rate, sigma, times = steps
    first, last = math.floor(ends[0] / width), math.floor(ends[1] / width) + 1
    losses = np.arange(first, last + 1) * width
    excess = np.exp(losses) if rate == 1 else np.maximum(np.expm1(losses) + rate, 0.0)
    with np.errstate(divide="ignore"):  # no output has a loss below log(1 - rate)
        outputs = sigma**2 * np.log(excess / rate) + 0.5
    without, outside = _normal_masses(outputs / sigma)
    drawn, drawn_outside = _normal_masses((outputs - 1) / sigma)
    present = (1 - rate) * without + rate * drawn
    upper = np.clip((present - without * np.exp(losses[:-1])) / -math.expm1(-width), 0.0, present)
    masses = np.append(present - upper, 0.0) + np.insert(upper, 0, 0.0)
    removed = _Loss(first, masses, (1 - rate) * outside + rate * drawn_outside, times)
    return removed, _Loss(-last, (masses * np.exp(-losses))[::-1], outside, times)


def _normal_masses(edges: _Array) -> tuple[_Array, float]:
    """The masses of the standard normal between rising edges, exact in both tails, and the mass outside of them."""
    tails = np.fromiter(map(math.erfc, (np.abs(edges) / math.sqrt(2)).tolist()), float, len(edges)) / 2
    below, above = np.where(edges < 0, tails, 1 - tails), np.where(edges < 0, 1 - tails, tails)
    masses = np.where(edges[1:] < 0, np.diff(below), -np.diff(above))
    return np.maximum(masses, 0.0), float(below[0] + above[-1])


def _composed(losses: Sequence[_Loss], width: float, deviation: float, delta: float) -> float:
    """The epsilon of the sum of the losses. `deviation`: roughly that of the sum."""
    left = delta - math.fsum(each.times * each.infinite for each in losses)
    orders = np.geomspace(0.02, 50, 16) / deviation
    rising, falling = _log_moments(losses, width, orders), _log_moments(losses, width, -orders)
    by_moments = max(0.0, float(np.min((rising - math.log(left)) / orders)))
    tail = math.log(_LEFT_OUT) + math.log(delta)  # Chernoff's bound gives the window outside which so little lies
    first = math.floor(np.max((tail - falling) / orders) / width)
    size = 1 << (math.ceil(np.min((rising - tail) / orders) / width) - first).bit_length()
    left -= 2 * _LEFT_OUT * delta + _FLOAT_ERROR * (sum(each.times for each in losses) + math.sqrt(size))
    if left <= 0 or size > 4 * _MAX_POINTS:
        return by_moments
    spectrum = np.ones(size // 2 + 1, dtype=complex)
    for each in losses:
        places = (each.first + np.arange(len(each.masses))) % size
        spectrum *= np.fft.rfft(np.bincount(places, each.masses, size)) ** each.times
    masses = np.maximum(np.roll(np.fft.irfft(spectrum, size), -first), 0.0)
    return min(by_moments, _epsilon_from(np.arange(first, first + size, dtype=np.float64) * width, masses, left))


def _log_moments(losses: Sequence[_Loss], width: float, orders: _Array) -> _Array:
    """log E[e^(order * the sum of the finite losses)], for each order."""
    total = np.zeros(len(orders))
    for each in losses:
        (held,) = np.nonzero(each.masses)
        exponents = np.outer(orders, (each.first + held) * width) + np.log(each.masses[held])
        peaks = exponents.max(axis=1)
        total += each.times * (peaks + np.log(np.exp(np.maximum(exponents - peaks[:, None], -80.0)).sum(axis=1)))
    return total


def _epsilon_from(losses: _Array, masses: _Array, delta: float) -> float:
    """The smallest epsilon at which the sum of mass * (1 - e^(epsilon - loss)) over larger losses is at most delta."""
    low, high = 0, len(losses) - 1
    while low < high:  # finds the first point of the grid that is enough
        middle = (low + high) // 2
        enough = -(masses[middle:] @ np.expm1(losses[middle] - losses[middle:])) <= delta
        low, high = (low, middle) if enough else (middle + 1, high)
    if high == 0:
        return max(0.0, float(losses[0]))
    above, weighted = masses[high:].sum(), masses[high:] @ np.exp(losses[high] - losses[high:])
    return max(0.0, float(losses[high]) + math.log((above - delta) / weighted))
