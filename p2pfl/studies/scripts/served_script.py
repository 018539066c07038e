"""A table [scripts.NAME] of site.toml: the offer that others see, and the site's review of a job for it."""

import os
import shlex
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from p2pfl.errors import ConfigError, require
from p2pfl.peer_protocol.calls.tree_sum import RESILIENCE
from p2pfl.peer_protocol.member.site_rules import checked_policy
from p2pfl.privacy.host_ledgers import HostLedgers
from p2pfl.script.places.site_policy import policy_file, site_policy
from p2pfl.studies.consent.review import OpenRefusal, member_objections
from p2pfl.studies.jobs.jobs import DataOffer, StudyJob
from p2pfl.studies.jobs.objections import Objection
from p2pfl.studies.jobs.script_request import ScriptRequest, offered_name
from p2pfl.studies.jobs.store import JobRecord
from p2pfl.studies.scripts.job_policy import JobPolicy, stricter_policy
from p2pfl.studies.sites.federation import Federation
from p2pfl.studies.sites.script_arguments import checked_arguments
from p2pfl.studies.sites.site_file import ScriptRules
from p2pfl.studies.trainings.plan import EDITED
from p2pfl.studies.trainings.script_project import JOB_MARK, ProjectReader, ScriptProject, digest_of_file, locate_module
from p2pfl.sums.minimums import ALL_SITES
from p2pfl.sums.thresholds import plan
from p2pfl.text import shell_word

__all__ = ["ScriptReview", "ServedScript", "project_of"]


def project_of(rules: ScriptRules, folder: Path) -> ScriptProject:
    """The files of a script that the site in `folder` lists. Raises ConfigError."""

    def absolute(path: str | Path) -> str:
        return os.path.abspath(folder / Path(path).expanduser())  # noqa: PTH100 - `resolve` would follow links

    if rules.module:
        file, root = locate_module(rules.module, Path(absolute(".")))
    else:
        file = Path(absolute(rules.path))
        root = file.parent
    excluded = (*rules.exclude, *rules.output_folders)
    return ScriptProject(str(file), str(root), tuple(map(absolute, rules.files)), tuple(map(absolute, excluded)))


@dataclass(frozen=True)
class ScriptReview:
    """A job that breaks no rule. `objections` are the reasons to ask a person all the same."""

    script: ServedScript
    request: ScriptRequest
    arguments: tuple[str, ...]
    """The site's own, and then the submitter's."""
    terms: tuple[str, ...]
    objections: tuple[Objection, ...]
    difference: str
    """See `ScriptRequest.difference`."""
    project: ScriptProject
    """See `ScriptPlan.project`."""


class ServedScript:
    """A script that this site runs for others. It is offered like a data set."""

    def __init__(self, name: str, rules: ScriptRules, folder: Path, ledgers: Path) -> None:
        """`folder`: that of the site, in which the script runs. Raises ConfigError."""
        self.name = offered_name(name)
        self.rules = rules
        self.folder = folder.absolute()
        self.ledgers = HostLedgers(ledgers.expanduser().absolute(), rules.ledger)
        self.title = f"[scripts.{name}]"
        try:
            self._reader = ProjectReader(project_of(rules, self.folder))
            self.offered_digest = self._reader.digest()
        except ConfigError as error:
            raise ConfigError(f"site.toml, {self.title}: {error}") from error
        self.file = Path(self._reader.project.file)
        self.policy: JobPolicy
        self.may_be_left_out = False
        """Whether the site consents in advance. It does not while its policy contradicts that, or cannot be read."""
        self._offered_policy = ""  # the digest of its file
        self.read_policy()

    def read_policy(self) -> None:
        """Read policy.toml again, as a `Group` on a host does at each start. Raises ConfigError if no job keeps it."""
        rules = self.rules
        self.may_be_left_out = False
        of_file = site_policy(self.folder)
        if of_file is not None:
            try:
                checked_policy(of_file, is_masked=True, has_folder=True)
            except ConfigError as error:
                cure = "A rule that is meant for a data set belongs below its [data.NAME.policy] in site.toml"
                raise ConfigError(f"{self.title} of site.toml cannot keep policy.toml: {error}. {cure}") from error
        policy = stricter_policy(of_file, rules.policy, rules.written)
        if policy.require == "all-sites":
            subject = f"site.toml, {self.title}: the policy has {ALL_SITES}"
            require(
                bool(rules.partners), f"{subject}, but nothing says who these are; list the other sites in partners"
            )
            require(not rules.may_be_left_out, f"{subject}, which may_be_left_out contradicts; remove one of the two")
        if rules.may_be_left_out is not None:
            policy = replace(policy, may_be_left_out=rules.may_be_left_out)
        self.policy = policy
        self.may_be_left_out = bool(rules.may_be_left_out)

    def _digest_of_policy(self) -> str:
        file = policy_file(self.folder)
        return "" if file is None else digest_of_file(file)

    def _digest_to_offer(self) -> str:
        try:
            return self._reader.digest()
        except ConfigError:  # as while an editor saves a file; if it lasts, each job fails with the reason
            return self.offered_digest

    @property
    def is_edited(self) -> bool:
        """Whether the project or the policy differs from the last offer."""
        is_script_edited = self._digest_to_offer() != self.offered_digest
        return is_script_edited or self._digest_of_policy() != self._offered_policy

    def offer(self) -> DataOffer:
        """The offer of the present files. Its `columns` are the arguments that a submitter may set."""
        self.offered_digest = self._digest_to_offer()
        self._offered_policy = self._digest_of_policy()
        with suppress(ConfigError):  # each job is refused then, with the reason
            self.read_policy()
        arguments = tuple(f"{name} ({rule})" for name, rule in self.rules.arguments.items())
        return DataOffer(
            self.name,
            version=0,
            columns=arguments,
            rules=self.policy.lines,
            epsilon_left=self._epsilon_left(),
            is_noise_only=bool(self.policy.noise_rule),
            digest=self.offered_digest,
            may_be_left_out=self.may_be_left_out,
        )

    def _epsilon_left(self) -> float | None:
        policy = self.policy
        if not policy.example_epsilon_max:
            return None
        with self.ledgers.of_data(0, create=False, unit="example") as ledger:
            return max(0.0, policy.example_epsilon_max - ledger.spent.epsilon(policy.epsilon_delta))

    def review(self, record: JobRecord, federation: Federation, records: Collection[JobRecord]) -> ScriptReview:
        """Hold a job against the rules. Raises OpenRefusal, and ConfigError for a mistake of this site."""
        job = record.job
        # First, so that a member who may not submit learns nothing else.
        objections = list(member_objections(record, self.rules, federation, records))
        try:
            request = ScriptRequest.read(job)
            given = checked_arguments(request.words, self.rules.arguments)
        except ConfigError as error:
            raise OpenRefusal(str(error)) from error
        self.check_policy(job, federation)
        digest = request.digests[job.sites.index(federation.signer.peer_id)]
        if digest != self._reader.digest():
            raise OpenRefusal(EDITED)
        if job.submitter not in federation.ids_of(self.rules.approved_for):
            sentence = f"site.toml does not approve {self.name} for {federation.name_of(job.submitter)}"
            objections.append(Objection("approved_for", sentence))
        mark = request.first_job(record.id)[:8]  # a continued job keeps its folder
        arguments = (*(word.replace(JOB_MARK, mark) for word in self.rules.fixed), *given)
        difference = request.difference([federation.name_of(site) for site in job.sites])
        terms = self._terms(job, federation, self._term_of_digest(digest), arguments, difference)
        return ScriptReview(self, request, arguments, terms, tuple(objections), difference, self._reader.project)

    def check_policy(self, job: StudyJob, federation: Federation) -> None:
        """Raise OpenRefusal unless the present policy allows sums of a job's sites. To the script, these are all."""
        self.read_policy()
        floors = self.policy.floors
        fewest = floors.fewest(has_reader=True)
        if len(job.sites) < fewest:  # its script would wait
            raise OpenRefusal(f"its policy needs {fewest} sites in a sum, and the job has {len(job.sites)}; add sites")
        # Its script would stay out of each sum. The job would then be one without this site, to which nobody consents.
        shares = plan(len(job.sites), RESILIENCE)
        if not floors.accepts(shares, server_holds=True):
            raise OpenRefusal(
                f"its min_threshold is {floors.min_threshold:g}, but {shares.threshold - 1} of the {shares.degree} "
                "other sites could unmask it; ask that site for a lower one"
            )
        if self.policy.require != "all-sites":
            return
        # `member_objections` has refused all others. A name that stands for no member is a partner that the job lacks.
        for partner in self.rules.partners or ():
            ids = federation.ids_of([partner])
            if ids.isdisjoint(job.sites):
                name = federation.name_of(min(ids)) if ids else partner
                raise OpenRefusal(f"its policy has {ALL_SITES}, and the job lacks its partner {name}; add that site")

    def _term_of_digest(self, digest: str) -> str:
        listing = f"p2pfl sites --files {shell_word(self.name.removesuffix('.py'))}"
        return f"Its digest is {digest}. That covers the files that `{listing}` lists, and no library or data."

    def _terms(
        self, job: StudyJob, federation: Federation, covered: str, arguments: tuple[str, ...], difference: str
    ) -> tuple[str, ...]:
        partners = ", ".join(federation.name_of(site) for site in job.sites if site != federation.signer.peer_id)
        program = ["-m", self.rules.module] if self.rules.module else [self.rules.path]
        of_job = [
            f"This site runs its own file: {shlex.join([*program, *arguments])}",
            covered,
            f"Its partners are {partners}. There is no server.",
        ]
        if difference:
            of_job.append(difference)
        policy = self.policy
        masks = "only under masks" if policy.sum_rules else "under masks, unless the script turns them off"
        leaving = [
            f"Updates and pooled numbers leave {masks}. The partners learn each sum.",
            "The first weights of one site go to the partners without a mask.",
            f"The submitter, {federation.name_of(job.submitter)}, gets the global model and all pooled numbers.",
            "It gets them also if the job stops early, unless a site refuses or cancels it.",
            "The script's output and its errors stay at this site. Only the kinds of p2pfl's warnings leave.",
            f"The policy is: {'; '.join(policy.lines)}",
        ]
        if (left := self._epsilon_left()) is not None:
            leaving.append(f"Before this job, the ledger {self.rules.ledger} had an epsilon of {left:.3g} left.")
        return "The job", *(f"  - {each}" for each in of_job), "", "What leaves", *(f"  - {each}" for each in leaving)
