"""Certificates and signatures of simulated members."""

from dataclasses import replace

from p2pfl.journal.certificate import Certificate, Contribution
from p2pfl.sim.signer import SimulatedSigner

RUN = "a run"


def peer(number):
    return f"seat{number:07}"


def sign(number, certificate):
    return SimulatedSigner(peer(number)).sign(certificate.statement)


verify = SimulatedSigner(peer(0)).verifies


def named(*seats):
    return {peer(seat): seat for seat in seats}


def certificate(round=0, term=1, model="m", run=RUN, **fields):
    return Certificate(run, round, term, model, (Contribution(1, peer(1), "u", 2.0),), **fields)


def committed(round=0, term=1, model="m", by=(0, 1, 2), **fields):
    found = certificate(round, term, model, **fields)
    return replace(found, signatures={peer(number): sign(number, found) for number in by})
