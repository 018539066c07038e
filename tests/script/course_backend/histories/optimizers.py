"""Calculates the steps of a server's optimizer by hand, from the trainings of the sites that each mean has."""

import math
from itertools import product

from tests.script.course_backend.histories.record import Breach, is_close, rounds_in, sites_in


def fedavgm(gradient, velocity=0.0):
    """Nesterov's momentum of 0.9, at the rate 1. Returns the step, and the state for the next call."""
    velocity = 0.9 * velocity + gradient
    return -(gradient + 0.9 * velocity), velocity


def fedopt(gradient, average=0.0, square=1e-6):
    """FedAdam of Reddi et al., Algorithm 2, at the rate 0.1 and with tau = 0.001."""
    average = 0.9 * average + 0.1 * gradient
    square = 0.99 * square + 0.01 * gradient**2
    return -0.1 * average / (math.sqrt(square) + 0.001), average, square


_OPTIMIZERS = {"fedavgm": fedavgm, "fedopt": fedopt}


def judge_parameter(record):
    if not record.plan.column.optimizer:
        return
    for note in record.of("mean", "final"):
        expected = _parameters_of(record, note.model)
        if not any(is_close(note.parameter, each) for each in expected):
            yield Breach("wrong step of the server", note, f"not one of {expected}")


def _parameters_of(record, model):
    """Those that fit these marks. There are several if a site has trained a round more than once."""
    optimizer = _OPTIMIZERS[record.plan.column.optimizer]
    servers = {(0.0,)}  # the parameter, and then the optimizer's state
    for number, row in enumerate(model[: rounds_in(model)]):
        shares = record.shares(sites_in(row))
        choices = (
            {each.parameter * shares[site] for each in record.of("trained", site=site, round=number)}
            for site in sites_in(row)
        )
        means = {sum(choice) for choice in product(*choices)}
        after = set()
        for (parameter, *state), mean in product(servers, means):
            step, *state = optimizer(parameter - mean, *state)
            after.add((parameter + step, *state))
        servers = after
    return sorted(float(parameter) for parameter, *_ in servers)
