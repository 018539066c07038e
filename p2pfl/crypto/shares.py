"""Shamir's secret sharing: any `threshold` of the shares give the secret.

A. Shamir: "How to Share a Secret", Communications of the ACM 22(11), 1979, https://doi.org/10.1145/359168.359176.
Changed shares are found and corrected as in L. R. Welch and E. R. Berlekamp: "Error Correction for Algebraic Block
Codes", US patent 4,633,470, 1986.

All arithmetic is modulo a prime, by default 2^255 - 19. The time of operations on Python's integers depends on their
values, so create and combine shares only where nobody can measure the time.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate, combinations

__all__ = ["PRIME", "SharesInconsistent", "combine", "correct", "evaluate", "recover", "split"]

PRIME = 2**255 - 19
"""The field of the shares of 32-byte secrets."""
_MAX_SUBSETS = 256  # of one size that are tried; enough for all of ten shares with a threshold of seven

Draw = Callable[[], int]
"""Gives a secret, uniformly random element of the field, and never repeats one."""


class SharesInconsistent(ValueError):
    """The shares belong to no secret, and too many of them are wrong to find out which."""


def evaluate(coefficients: Sequence[int], x: int, prime: int = PRIME) -> int:
    """Evaluate a polynomial at `x`. The constant coefficient comes first.

    >>> evaluate([1234, 166, 94], 2, prime=1613)
    329
    """
    value = 0
    for coefficient in reversed(coefficients):
        value = (value * x + coefficient) % prime
    return value


def split(secret: int, threshold: int, at: Sequence[int], draw: Draw, prime: int = PRIME) -> dict[int, int]:
    """Split a secret into Shamir's shares, by their places `at`, which must be different and not 0.

    Any `threshold` of them give the secret. Fewer reveal nothing about it. Raises ValueError for repeated places, or an
    impossible threshold.
    """
    if len({x % prime for x in at} - {0}) < len(at) or not 1 <= threshold <= len(at) or not 0 <= secret < prime:
        raise ValueError(
            f"a secret below {prime} cannot be shared at {len(at)} places with threshold {threshold}; "
            "use different places other than 0"
        )
    coefficients = [secret, *(draw() for _ in range(threshold - 1))]
    return {x: evaluate(coefficients, x, prime) for x in at}


def combine(shares: Mapping[int, int], prime: int = PRIME, *, at: int = 0) -> int:
    """The secret of `threshold` or more correct shares, or another share `at` some place."""
    places = tuple(shares)
    return sum(weight * shares[x] for x, weight in zip(places, _weights(places, at, prime), strict=True)) % prime


def correct(shares: Mapping[int, int], threshold: int, prime: int = PRIME) -> tuple[int, tuple[int, ...]]:
    """The secret, and the places of wrong shares. It corrects up to half of the shares beyond the threshold.

    Raises SharesInconsistent if more are wrong, or if there are too few.
    """
    if len(shares) < threshold:
        raise SharesInconsistent(f"there are {len(shares)} shares, but {threshold} are needed")
    places = tuple(shares)
    if _belongs(shares, threshold, prime):
        return combine(shares, prime), ()
    most = (len(places) - threshold) // 2
    errors = _locate(shares, threshold, most, prime)
    good = [x for x in places if evaluate(errors, x, prime)]
    agreeing = {x: shares[x] for x in good[:threshold]}
    wrong = (
        tuple(x for x in places if combine(agreeing, prime, at=x) != shares[x]) if len(good) >= threshold else places
    )
    if len(wrong) > most:
        raise SharesInconsistent(f"more than {most} of {len(places)} shares are wrong")
    return combine(agreeing, prime), wrong


def recover(shares: Mapping[int, int], threshold: int, is_secret: Callable[[int], bool]) -> tuple[int, tuple[int, ...]]:
    """`correct`, for a secret that can be recognised. Among few shares, `threshold` right ones are then enough.

    >>> recover({1: 15, 2: 20, 3: 99}, threshold=2, is_secret=lambda secret: secret == 10)
    (10, (3,))
    """
    with suppress(SharesInconsistent):
        secret, wrong = correct(shares, threshold)
        if is_secret(secret):
            return secret, wrong
    spare = len(shares) - threshold
    for count in range(max(spare, 0) // 2 + 1, spare + 1):
        if math.comb(len(shares), count) > _MAX_SUBSETS:
            break
        for wrong in combinations(shares, count):
            secret = combine({x: y for x, y in shares.items() if x not in wrong})
            if is_secret(secret):
                return secret, wrong
    raise SharesInconsistent(f"no {threshold} of the {len(shares)} shares were found that give the secret")


def _belongs(shares: Mapping[int, int], threshold: int, prime: int) -> bool:
    """Whether the values fit a polynomial of degree below `threshold`, that is, form a Reed-Solomon code word."""
    terms = [weight * y for weight, y in zip(_barycentric(tuple(shares), prime), shares.values(), strict=True)]
    for _ in range(len(shares) - threshold):
        if sum(terms) % prime:
            return False
        # places are small, so this is faster than a division
        terms = [term * x for term, x in zip(terms, shares, strict=True)]
    return True


@lru_cache(maxsize=1024)
def _barycentric(places: tuple[int, ...], prime: int) -> tuple[int, ...]:
    """For each place, the inverse of the product of its distances to all others."""
    return _inverses([math.prod(x - other for other in places if other != x) for x in places], prime)


@lru_cache(maxsize=1024)
def _weights(places: tuple[int, ...], at: int, prime: int) -> tuple[int, ...]:
    """Lagrange's coefficients: the weight of each value in the polynomial's value `at` another place."""
    if at in places:
        return tuple(int(x == at) for x in places)
    distances = [at - x for x in places]
    product = math.prod(distances) % prime
    return tuple(
        product * weight * inverse % prime
        for weight, inverse in zip(_barycentric(places, prime), _inverses(distances, prime), strict=True)
    )


def _inverses(values: Sequence[int], prime: int) -> tuple[int, ...]:
    """The inverse of each value, with a single inversion. No value may be 0.

    P. L. Montgomery: "Speeding the Pollard and Elliptic Curve Methods of Factorization", Mathematics of Computation
    48(177), 1987, https://doi.org/10.1090/S0025-5718-1987-0866113-7.
    """
    products = list(accumulate(values, lambda product, value: product * value % prime, initial=1))
    inverse, found = pow(products.pop(), -1, prime), []
    for value, before in zip(reversed(values), reversed(products), strict=True):
        found.append(inverse * before % prime)
        inverse = inverse * value % prime
    return tuple(reversed(found))


def _locate(shares: Mapping[int, int], threshold: int, most: int, prime: int) -> list[int]:
    """A polynomial E of degree `most` that is 0 where shares are wrong.

    There is an N with it, such that N(x) = y E(x) for all shares (x, y). N = E P, where P is the polynomial of the
    secret.
    """
    rows = []
    for x, y in shares.items():
        powers = [pow(x, power, prime) for power in range(threshold + most)]
        rows.append([*(-y * power % prime for power in powers[:most]), *powers, y * pow(x, most, prime) % prime])
    solution = _solve(rows, prime)
    return [*solution[:most], 1]


def _solve(rows: list[list[int]], prime: int) -> list[int]:
    """Solve linear equations, each with its right side last. Free unknowns are 0.

    Raises SharesInconsistent if there is no solution.
    """
    unknowns, rank, pivots = len(rows[0]) - 1, 0, []
    for column in range(unknowns):
        pivot = next((index for index in range(rank, len(rows)) if rows[index][column]), None)
        if pivot is None:
            continue
        rows[rank], rows[pivot] = rows[pivot], rows[rank]
        inverse = pow(rows[rank][column], -1, prime)
        rows[rank] = [value * inverse % prime for value in rows[rank]]
        for index, row in enumerate(rows):
            if index != rank and (factor := row[column]):
                rows[index] = [(value - factor * top) % prime for value, top in zip(row, rows[rank], strict=True)]
        pivots.append(column)
        rank += 1
    if any(row[-1] for row in rows[rank:]):
        raise SharesInconsistent("the shares belong to no secret")
    solution = [0] * unknowns
    for row, column in zip(rows, pivots, strict=False):
        solution[column] = row[-1]
    return solution
