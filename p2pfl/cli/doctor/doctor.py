"""The command `p2pfl doctor`: tests whether other nodes are reachable and compatible, and gives advice."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from p2pfl.bounds import bounded, check_bounds
from p2pfl.cli.doctor.advice import Advice, Here, advise, megabits, usual_course
from p2pfl.cli.doctor.examination import Examination, Hearsay, Place, Thoroughness
from p2pfl.cli.doctor.finding import Finding
from p2pfl.cli.doctor.reach import Knock, knock
from p2pfl.course.hosting.node_process.network_access import accept, accepted_last, as_arguments
from p2pfl.course.shape import SCRIPT_MODEL, CourseShape
from p2pfl.crypto.identity import Identity, short_id
from p2pfl.errors import IdentityError, require
from p2pfl.host.link_options import IdentityOptions, key_files, make_transport, own_identity
from p2pfl.host.version_info import own_software
from p2pfl.link.address import parse_address
from p2pfl.link.base import Link
from p2pfl.link.trust import Tofu
from p2pfl.link.web.proxy import proxy_for
from p2pfl.node.credentials.invitation import network_secret
from p2pfl.node.membership import Member
from p2pfl.node.node import Node
from p2pfl.node.run_links import ANY_RUN
from p2pfl.node.settings import NodeSettings
from p2pfl.terminal.console import Display, table
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.options import Flat, Repeated
from p2pfl.terminal.parser import parse

__all__ = ["DoctorOptions", "check_links", "diagnose", "doctor_command", "report"]

_COLUMNS = ["peer", "link", "round trip\nclock", "Mbit/s", "runs", "course"]


@dataclass(frozen=True, slots=True)
class DoctorOptions:
    """Test the links to other nodes (reachability, identity, versions, clocks, bandwidth) and explain what to fix.

    Use the --identity of this host's node while that node is not running, to see which peers trust it.
    """

    peers: Repeated[str] = ()
    """Addresses to test, such as hub:7700. By default, that of the invitation which you used last in this folder."""
    all: bool = False
    """Also test the nodes that these peers know."""
    listen: str = ""
    """Let the peers dial this host, to test whether it is reachable. Use the address that its node will --listen on."""
    course: Path | None = None
    """The course file that all nodes should have. By default, the one that most of them have."""
    code: tuple[str, ...] = ()
    """The algorithm that a course file outside the working folder may have, such as ./mine.py:MyAlgorithm."""
    seconds: float = bounded(15.0, least=1)
    """Most seconds to spend on one peer."""
    megabytes: float = bounded(8.0, above=0, most=1000)
    """Most megabytes to send in each direction to measure the bandwidth."""
    json: bool = False
    """One JSON object per peer on stdout instead of text."""
    links: Flat[IdentityOptions] = field(default_factory=IdentityOptions)

    def __post_init__(self) -> None:
        """Raises ConfigError."""
        require(bool(self.peers), "--peers is missing; name the nodes to test, such as --peers hub:7700")
        for address in (*self.peers, *filter(None, (self.listen,))):
            parse_address(address)
        check_bounds(self, "--")


def doctor_command(arguments: list[str]) -> int:
    """Run the command. Returns 0 if all is well, 1 if there is a problem. Raises UserError."""
    if not {"--peers", "-h", "--help"} & {each.partition("=")[0] for each in arguments}:
        invitation = accepted_last()
        relayed = "the invitation leads to a relay, and this command tests direct links; name a node with --peers"
        require(invitation is None or invitation.address not in invitation.relays, relayed)
        arguments = [*(as_arguments(accept(invitation)) if invitation else ()), *arguments]
    options = parse(DoctorOptions, arguments, "p2pfl doctor")
    course, unmasked = ("", "") if options.course is None else _hashes_of(options.course, options.code)
    with Display(as_json=options.json, total=len(options.peers)) as display:
        if options.course is not None and not course:
            display.line(f"{options.course} is valid; scripts complete it, so the nodes are compared with each other")
        return asyncio.run(check_links(options, course, display, unmasked))  # uvloop's clock has no microseconds


def _hashes_of(file: Path, code: Sequence[str]) -> tuple[str, str]:
    """The hash of a course, and that with --unmasked. Empty for a script, since only that knows all its settings."""
    from p2pfl.course.building.default_masks import with_masks  # noqa: PLC0415
    from p2pfl.course.building.script_tables import check_file  # noqa: PLC0415 - loads torch
    from p2pfl.course.config import course_hash, load_config, written_tables  # noqa: PLC0415

    if CourseShape(written_tables(file)).model_name == SCRIPT_MODEL:
        check_file(file, {})
        return "", ""
    config = load_config(file, code=code)
    return course_hash(with_masks(config)[0]), course_hash(config)


def _as_invited(links: IdentityOptions) -> IdentityOptions:
    """The options with the key of this folder's node, if another key would use up its personal invitation."""
    invitation = network_secret(links.network_key)[1]
    if invitation is None or invitation.personal is None or links.identity is not None:
        return links
    file = next(key_files())
    Identity.load_or_create(file)
    try:
        own_identity(file)[1].close()
    except IdentityError:
        mend = "stop this folder's node first, or ask it with `p2pfl status`"
        raise IdentityError(f"a personal invitation admits one identity, and {file} is in use; {mend}") from None
    return replace(links, identity=file)


async def check_links(options: DoctorOptions, course: str, display: Display, unmasked: str = "") -> int:
    """Run the command in a running loop. `course`: the hash that all nodes should have; empty: that of most nodes."""
    transport, held = make_transport(_as_invited(options.links), caps=ANY_RUN)

    async def knock_at(address: str) -> Sequence[Knock] | None:
        target = parse_address(address, tls=options.links.tls is not None)
        return None if proxy_for(target) else await knock(target)

    async with AsyncExitStack() as opened:
        opened.enter_context(held)
        members, settings = Hearsay(Member(transport.peer_id)), NodeSettings(relay=False)
        node = await opened.enter_async_context(Node(transport=transport, members=members, settings=settings))
        node.runs.visit_all()
        node.dispatch.expecting = True  # nodes tell every peer the news of their run, which a visitor ignores
        port = None

        def hang_up(link: Link) -> None:
            node.spawn(link.close())

        if options.listen:
            listener = await transport.listen(options.listen, hang_up)
            opened.push_async_callback(listener.close)
            port = parse_address(listener.addresses[0]).port
        thoroughness = Thoroughness(options.seconds, int(options.megabytes * 1e6), port)
        examination = Examination(node, knock_at, _verdict(options.links), thoroughness)
        findings = await diagnose(examination, options.peers, display, everybody=options.all)
    usual = usual_course(findings)
    here = Here(transport.peer_id, own_software(), course if course and usual != unmasked else usual)
    return report(findings, here, display)


def _verdict(options: IdentityOptions) -> Callable[[str], str]:
    """Make a function that names the trust policies which admitted the node at an address."""
    pins = Tofu(options.known_peers).pins if "tofu" in options.policies else {}  # as they are before the first link

    def verdict(address: str) -> str:
        known = parse_address(address, tls=options.tls is not None).place in pins
        words = {"tofu": f"tofu ({'pinned' if known else 'pinned now'})"}
        return " & ".join(words.get(policy, policy) for policy in options.policies)

    return verdict


async def diagnose(
    examination: Examination, addresses: Iterable[str], display: Display, *, everybody: bool = False
) -> list[Finding]:
    """Examine the nodes at these addresses. With `everybody`, also examine the nodes that they know, and so on."""
    findings: list[Finding] = []
    places = [Place((address,)) for address in dict.fromkeys(addresses)]
    while places:
        total = len(findings) + len(places)

        async def look(place: Place, total: int = total) -> Finding:
            finding = await examination.of(place)
            findings.append(finding)
            display.step(len(findings), f"{len(findings)} of {total} tested", total)
            return finding

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(look(place)) for place in places]
        findings[-len(tasks) :] = [task.result() for task in tasks]  # in the order of the addresses
        places = examination.unmet() if everybody else []
    return findings


def report(findings: Iterable[Finding], here: Here, display: Display) -> int:
    """Print the findings and the advice. Returns the exit code."""
    rows, sentences = [], []
    for finding in findings:
        said = advise(finding, here)
        rows.append(_row(finding))
        sentences.extend(said)
        display.row("peer", **_object(finding, said))
    display.table(table(f"links of {short_id(here.peer_id)}", _COLUMNS, rows))
    distinct = dict.fromkeys(sentences)  # advice about this host comes with each peer
    for advice in sorted(distinct, key=lambda advice: not advice.wrong):
        display.line(f"{'!' if advice.wrong else '-'} {advice.sentence}")
    wrong = sum(advice.wrong for advice in sentences)
    display.line(f"{wrong} to fix" if wrong else "all well")
    return Exit.FAILED if wrong else Exit.DONE


def _row(finding: Finding) -> list[str]:
    """Make a table row. Each cell has several lines, so that the row fits a terminal of 80 characters."""
    about = finding.description
    cipher = finding.suite.partition("25519_")[2].partition("_")[0]
    link = "twin" if finding.twin else str(finding.trouble or f"direct {cipher}")
    rtt, offset, down, up = finding.rtt_seconds, finding.clock_offset_seconds, finding.down, finding.up
    control = finding.congestion_control.name
    cells = [
        (finding.address, f"{short_id(finding.peer_id)} {about.name if about else ''}"),
        (link, finding.trust, control and f"TCP {control}"),
        ("" if rtt is None else f"{rtt * 1000:.1f} ms", "" if offset is None else f"{offset:+.3f} s"),
        ("" if down is None else f"{megabits(down)} down", "" if up is None else f"{megabits(up)} up"),
        (f"p2pfl {about.software.p2pfl}", f"torch {about.software.torch.partition('+')[0]}") if about else ("", ""),
        (about.course[:8], "" if about.seat is None else f"seat {about.seat}") if about else ("", ""),
    ]
    return ["\n".join(cell).strip() for cell in cells]


def _object(finding: Finding, advice: Iterable[Advice]) -> dict[str, object]:
    described = finding.description and asdict(finding.description)
    return {
        "address": finding.address,
        "peer_id": finding.peer_id,
        "link": "direct" if finding.trouble is None else str(finding.trouble),
        "error": finding.error,
        "same_as": finding.twin,
        "suite": finding.suite,
        "trust": finding.trust,
        "congestion_control": finding.congestion_control.name,
        "rtt_ms": finding.rtt_seconds and finding.rtt_seconds * 1e3,
        "clock_offset_seconds": finding.clock_offset_seconds,
        "down_mbit": finding.down and finding.down * 8e-6,
        "up_mbit": finding.up and finding.up * 8e-6,
        "dialled_back": finding.dialled_back,
        "described": described and described.pop("software") | described,
        "advice": [{"sentence": each.sentence, "wrong": each.wrong} for each in advice],
    }
