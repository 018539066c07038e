"""The advice of `p2pfl doctor`: one sentence for each problem, with its fix."""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.cli.doctor.finding import Finding, Problem
from p2pfl.cli.doctor.reach import TcpResult
from p2pfl.node.diagnostics.probe import Software

__all__ = ["CLOCK_SECONDS", "Advice", "Here", "advise", "megabits", "usual_course"]

CLOCK_SECONDS = 30.0  # the tolerated difference between clocks
_SLOW_SECONDS = 30.0  # a line is slow if it needs longer to send one model
_SLOW_BYTES = 125_000.0  # bytes per second (1 Mbit/s): a line is slow below this, if the model is not known


class Advice(NamedTuple):
    """One sentence of advice. `wrong`: a problem that would harm a course; otherwise just a hint."""

    sentence: str
    wrong: bool = True


@dataclass(frozen=True, slots=True)
class Here:
    """The values that peers are compared with: this host's id and software, and the course that all should have."""

    peer_id: str
    software: Software
    course: str = ""


def usual_course(findings: Iterable[Finding]) -> str:
    """The hash of the course that most peers have; the first one if several are equally frequent."""
    hashes = [finding.description.course for finding in findings if finding.description is not None]
    return next((course for course, _ in Counter(filter(None, hashes)).most_common(1)), "")


def advise(finding: Finding, here: Here) -> list[Advice]:
    """Give all advice about one peer."""
    if finding.twin:
        return [
            Advice(
                f"{finding.address} is the same node as {finding.twin}; one of the two addresses is enough", wrong=False
            )
        ]
    said = [] if finding.trouble is None else [_about_trouble(finding, finding.trouble, here)]
    if finding.trouble is None and not finding.probed:
        silent = f"{finding.label} answers no probes, so only the link was tested ({finding.error})"
        mend = "add the role Probed to it, else install the same p2pfl version there"
        said.append(Advice(f"{silent}; if it is a node of your own program, {mend}", wrong=False))
    said += [*_about_families(finding), *_about_software(finding, here), *_about_course(finding, here)]
    return [*said, *_about_clock(finding), *_about_line(finding), *_about_doors(finding)]


def _about_trouble(finding: Finding, trouble: Problem, here: Here) -> Advice:
    if trouble is Problem.NO_DOOR:
        return Advice(
            f"{finding.label} has no address, so others reach it only through relays or after it has dialled them; "
            "to make it reachable, start it with --listen and open that port",
            wrong=False,
        )
    host, _, port = finding.address.rpartition("://")[2].partition("/")[0].rpartition(":")
    why = finding.error or str(trouble)
    mends = {
        Problem.ADDRESS: f"it announces an invalid address ({why}); correct its --listen",
        Problem.NAME: f"the name {host} does not resolve on this host; correct it, or use the IP address",
        Problem.REFUSED: f"the host refuses connections on port {port}; correct the port, or start the node there with "
        f"--listen 0.0.0.0:{port}, since :{port} is for that host only",
        Problem.SILENT: f"nothing answers, so the host is off or a firewall blocks it; open TCP port {port} there, or "
        "let that node dial this one",
        Problem.NO_ROUTE: _no_route(finding),
        Problem.TLS: f"TLS failed ({why}); name the authority of its certificate with --tls-ca, and dial a host name "
        "that the certificate contains",
        Problem.PROXY: f"{why}; docs/how-to/hosts.md has examples",
        Problem.STRANGER: f"the program there is no p2pfl node, or expects TLS ({why}); correct the port, or write "
        "wss://",
        Problem.NETWORK: f"the handshake failed ({why}); use the same --network and --network-key on both hosts",
        Problem.OTHER: f"a node with another identity answers at this address ({why}); if the node's key was changed, "
        "restart the nodes that still announce the old one",
        Problem.UNTRUSTED: f"this host does not trust it: {why}",
        Problem.TURNED_AWAY: f"it does not trust this host; add {here.peer_id} to its --allow or --allow-file, or use "
        "an identity that it knows with --identity FILE",
        Problem.VERSION: why,
        Problem.SELF: f"it has the same identity as this command ({why}); use another --identity",
        Problem.FULL: f"it accepts no more links at the moment ({why}); try again in a minute, or raise its limits",
        Problem.LOST: f"the link was lost ({why}); read the log there, and try again",
    }
    return Advice(f"{finding.label}: {mends[trouble]}")


def _no_route(finding: Finding) -> str:
    families = sorted({knock.family for knock in finding.knocks})
    if families == ["IPv6"]:
        return "this host has no IPv6 route to it; use its IPv4 address, or set up IPv6 on this host"
    return "there is no route to it from this host; check the network, or connect to its VPN"


def _about_families(finding: Finding) -> Iterator[Advice]:
    """Report names with IPv4 and IPv6 addresses of which only one kind works. This is normal for localhost."""
    works = {knock.family for knock in finding.knocks if knock.answer is TcpResult.OPEN}
    fails = {knock.family for knock in finding.knocks} - works
    if works and fails and not all(knock.loopback for knock in finding.knocks):
        (bad,) = fails
        yield Advice(
            f"{finding.label}: the name also has {bad} addresses, where nothing answers; listen on both kinds "
            f"(--listen '[::]:PORT' beside 0.0.0.0:PORT), or remove the {bad} address from the DNS",
            wrong=False,
        )


def _about_software(finding: Finding, here: Here) -> Iterator[Advice]:
    if finding.description is None:
        return
    there, ours = finding.description.software, here.software
    if there.p2pfl != ours.p2pfl:
        yield Advice(
            f"{finding.label} runs p2pfl {there.p2pfl}, this host {ours.p2pfl}; they can link, but a course with "
            "newer settings needs the newer version on both",
            wrong=False,
        )
    if there.torch != ours.torch:
        yield Advice(
            f"{finding.label} has torch {there.torch}, this host {ours.torch}; courses run, but install the same "
            "version if results must be equal to the last bit",
            wrong=False,
        )


def _about_course(finding: Finding, here: Here) -> Iterator[Advice]:
    course = finding.description.course if finding.description is not None else ""
    if course and here.course and course != here.course:
        yield Advice(
            f"{finding.label} runs the course {course[:8]}, not {here.course[:8]}; start it with the same file and "
            "options, or without --course to use that of its peers"
        )


def _about_clock(finding: Finding) -> Iterator[Advice]:
    offset = finding.clock_offset_seconds
    if offset is not None and abs(offset) > CLOCK_SECONDS:
        yield Advice(
            f"{finding.label}: its clock is {abs(offset):.0f} s {'ahead of' if offset > 0 else 'behind'} this host's; "
            "run NTP on both, since logs and TLS need correct clocks (deadlines of p2pfl do not)"
        )


def _about_line(finding: Finding) -> Iterator[Advice]:
    name, fix = finding.congestion_control
    if fix:
        yield Advice(
            f"this host sends with the congestion control {name}, which is slower than BBR on distant or lossy lines; "
            f"{fix}",
            wrong=False,
        )
    if finding.rtt_seconds is not None and finding.trouble is None and (finding.down is None or finding.up is None):
        yield Advice(
            f"{finding.label}: the measurement of the bandwidth is incomplete, because the peer limits such requests; "
            "try again in a minute",
            wrong=False,
        )
    model = finding.description.model_bytes if finding.description is not None else None
    enough = _SLOW_BYTES if model is None else model / _SLOW_SECONDS
    for rate, way in ((finding.down, "from"), (finding.up, "to")):
        if rate is not None and rate < enough:
            load = "1 MB" if model is None else f"the course's model of {model / 1e6:.1f} MB"
            yield Advice(
                f"the line {way} {finding.label} carries {megabits(rate)} Mbit/s, so {load} takes "
                f"{(model or 1e6) / rate:.0f} s one way; set longer deadlines, or use a smaller model",
                wrong=False,
            )


def _about_doors(finding: Finding) -> Iterator[Advice]:
    for address, why in finding.astray.items():
        yield Advice(
            f"{finding.label} announces the address {address}, which does not work from here ({why}); start it with "
            "--listen or --advertise and an address that others can dial"
        )
    if finding.dialled_back == "unreached":
        yield Advice(
            f"{finding.label} cannot dial this host at the port of --listen; open the port in the firewall and forward "
            "it through NAT, or leave --listen out, so that this host only dials out"
        )
    elif finding.dialled_back == "busy":
        yield Advice(
            f"{finding.label} cannot test connections back to this host at the moment; try again in a minute",
            wrong=False,
        )


def megabits(rate: float) -> str:
    """Format bytes per second as Mbit/s.

    >>> megabits(125_000_000), megabits(150_000)
    ('1000', '1.2')
    """
    value = rate * 8 / 1e6
    return f"{value:.0f}" if value >= 10 else f"{value:.1f}" if value >= 0.1 else f"{value:.3f}"
