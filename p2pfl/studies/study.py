"""`p2pfl.study`: asks standing sites for statistics, or rehearses the questions on one's own frames."""

from __future__ import annotations  # noqa: TID251 - or notebooks could not show the public signatures

import datetime
import logging
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from p2pfl.course.catalogue import entry_of
from p2pfl.course.config import with_settings
from p2pfl.course.runs.method_results import result_entries, result_of
from p2pfl.data.expression_syntax import in_sequence, parse, quoted
from p2pfl.data.expressions.formula import read_formula
from p2pfl.data.specs import DataSpec
from p2pfl.errors import require
from p2pfl.studies.jobs.jobs import DataOffer, JobView, SiteView
from p2pfl.studies.jobs.script_request import script_sites
from p2pfl.studies.sites.control import SiteClient
from p2pfl.studies.sites.proposing import StudyScope, scope_of
from p2pfl.studies.sites.submission import chosen_of
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.text import name_key

if TYPE_CHECKING:
    from p2pfl.tables.regression.estimates import CoxResult, GlmResult
    from p2pfl.tables.regression.survival import SurvivalResult
    from p2pfl.tables.results.method_result import MethodResult
    from p2pfl.tables.summary.described import DescribedColumns
    from p2pfl.tables.summary.table_one import TableOne

__all__ = ["Study", "study"]

log = logging.getLogger("p2pfl.app")


def study(  # noqa: PLR0913 - all but the name are optional keywords
    name: str = "",
    *,
    purpose: str = "",
    columns: Sequence[str] | None = None,
    methods: Sequence[str] | None = None,
    until: datetime.date | str | None = None,
    data: Sequence[Any] | None = None,
    folder: str | Path = ".",
    epsilon: float | None = None,
    settings: Mapping[str, Any] | None = None,
) -> Study:
    """Open the data that sites offer under `name`, through the service that runs in `folder`.

    With a `purpose`, this asks each site at once to approve a study of these `columns` (by default all) and `methods`
    (the usual four), `until` a day (in 180 days). Without one, it asks only when a question would otherwise wait.

    A name such as "tagger.py" opens a script that the sites list, for `Study.run`.

    `data`: in place of a name, a data frame for each site, to rehearse here. `epsilon`: each question has noise, and
    costs so much. `settings`: for all questions, such as {"data.ranges": {"age": [0, 100]}}. Raises ConfigError.
    """
    require(bool(name) == (data is None), "study needs either a name or data; write study('heart')")
    are_frames = isinstance(data, list | tuple) and len(data) > 1 and all(hasattr(each, "columns") for each in data)
    require(data is None or are_frames, "data must have a data frame for each of two or more sites; give a list")
    noise = {"privacy.mode": "ddp", "privacy.unit": "example", "privacy.epsilon": epsilon}
    given = {**({} if epsilon is None else noise), **(settings or {})}
    scope = scope_of(purpose, columns, methods, until)
    service = SiteClient(folder)
    opened = Study(name, service, tuple(data or ()), given, _scope=scope)
    if name.endswith(".py"):
        is_plain = not given and scope == StudyScope()
        require(is_plain, f"{name} is a script, which takes only arguments; leave out all keywords but folder")
        script_sites(service.sites(), name, ())
        return opened
    require(bool(opened.columns), f"no site offers the data {name!r}; `p2pfl sites` lists the names")
    if data is not None or not scope.purpose:
        return opened
    proposed = service.job(service.propose(name, scope))
    if proposed.waits_for or proposed.is_final:
        way = f"; each site's user decides with `p2pfl jobs show {proposed.id[:8]}`" * (not proposed.is_final)
        log.warning("%s", f"{proposed.title}: {proposed.standing}{way}")
    return replace(opened, _proposed=proposed.id)


@dataclass(frozen=True, eq=False)
class Study:
    """Rows at several sites. `at`, `where` and `derive` give a new study, and send nothing.

    A question waits for its answer, and raises CourseError if there is none. Its keywords are settings of [course].
    """

    name: str
    _service: SiteClient = field(repr=False)
    _frames: tuple[Any, ...] = field(repr=False)
    settings: Mapping[str, Any]
    _sites: tuple[str, ...] = ()
    _propensities: frozenset[str] = field(default=frozenset(), repr=False)
    _scope: StudyScope = field(default_factory=StudyScope, repr=False)
    _proposed: str = field(default="", repr=False)
    """The id of the study with a purpose that its questions name."""

    @property
    def columns(self) -> list[str]:
        """The columns that enough sites have for a question, and the derived ones."""
        tables = self._frames or self._offers()
        names = [str(name) for each in tables for name in each.columns]
        holders = Counter(map(name_key, names))
        fewest = len(tables) if self._frames else min(FEWEST_MASKED, len(tables))
        shared: dict[str, str] = {}
        for name in names:
            if holders[name_key(name)] >= fewest:
                shared.setdefault(name_key(name), name)
        return [*shared.values(), *self._derived]

    @property
    def epsilon_left(self) -> float | None:
        """The smallest budget that a site has left; None if no site has a limit."""
        return min((each.epsilon_left for each in self._offers() if each.epsilon_left is not None), default=None)

    def at(self, *sites: str) -> Study:
        """Only the rows of the sites with these names. Any other site that has answered before must consent."""
        require(not self._frames, "the sites of a rehearsal have no names; give `data` the frames that you want")
        require(bool(sites), "at needs the names of sites, as in at('east', 'north', 'south')")
        chosen_of(sites, {each.id: each.name for each in self._serving()})  # refuses unknown names now
        return replace(self, _sites=sites)

    def where(self, condition: str) -> Study:
        """Only the rows for which an expression is true, such as "age >= 18"."""
        DataSpec(where=condition)  # refuses a bad one now
        before = self.settings.get("data.where")
        return self._with({"data.where": f"({before}) and ({condition})" if before else condition})

    def derive(self, **expressions: str) -> Study:
        """The rows with new columns, such as bmi="kg / (m * m)"."""
        for name, text in expressions.items():
            require(isinstance(text, str), f"{name} is {text!r}; write an expression as a text")
            require(self._derived.get(name, text) == text, f"{name} is derived already; choose a new name")
        return self._with({"data.derive": DataSpec(derive=self._derived | expressions).derive})

    def with_propensity(self, formula: str, weight: str = "weight") -> Study:
        """Fit a treatment by logistic regression, and derive the inverse probability of each row's own treatment."""
        fit, read = self.glm(formula, family="binomial"), read_formula(formula)
        assert fit.design.label is not None and fit.design.label.values, "a logistic regression has classes"
        treatment = read.derive.get(read.response[-1], quoted(read.response[-1]))
        no, yes = (quoted(each, "'") for each in fit.design.label.values)
        sign = f"recode({treatment}, {{{no}: 1, {yes}: -1}})"
        weighted = self.derive(**{weight: f"1 + exp({sign} * ({fit.linear_predictor()}))"})
        return replace(weighted, _propensities=self._propensities | {name_key(weight)})

    def describe(self, columns: Sequence[str] = (), **course: Any) -> DescribedColumns:
        """Means, quantiles, counts and correlations of these columns, or of all. "C(smoke)" has categories."""
        given = [columns] if isinstance(columns, str) else columns
        coded = {each: each[2:-1].strip(" `") for each in given if re.fullmatch(r"C\(.+\)", each)}
        categories = dict.fromkeys(coded.values(), ()) | self.settings.get("data.categories", {})
        chosen = self._with({"data.use": [coded.get(each, each) for each in given], "data.categories": categories})
        return cast("DescribedColumns", chosen.ask("statistics", **course))

    def table_one(self, by: str, columns: Sequence[str] = (), **course: Any) -> TableOne:
        """These columns, or all, by group: with tests or, given a `weight`, with standardised differences."""
        return self.describe(columns, by=by, **course).table_one()

    def glm(self, formula: str, **course: Any) -> GlmResult:
        """A logistic, linear or Poisson regression, such as "ill ~ arm * sex + log(bmi)"."""
        return cast("GlmResult", self.ask("glm", formula=formula, **course))

    def cox(self, formula: str, **course: Any) -> CoxResult:
        """Cox's regression, with a baseline for each site, such as "Surv(days, dead) ~ arm + strata(sex)"."""
        return cast("CoxResult", self.ask("cox", formula=formula, **course))

    def kaplan_meier(self, formula: str, **course: Any) -> SurvivalResult:
        """Survival curves with numbers at risk, such as "Surv(days, dead) ~ arm"."""
        return cast("SurvivalResult", self.ask("kaplan-meier", formula=formula, **course))

    def cumulative_incidence(self, formula: str, censored: object = 0, **course: Any) -> SurvivalResult:
        """A curve for each competing outcome. `censored`: the outcome that is no event."""
        return self.kaplan_meier(formula, censored=str(censored), **course)

    def ask(self, method: str, **course: Any) -> MethodResult:
        """Run any method of p2pfl on tables. After an interruption, the same question finds the same job."""
        asked = {f"course.{name}": value for name, value in (course | {"name": method}).items()}
        settings = {**self.settings, **asked, "data.derive": self._needed(course)}
        is_regression = entry_of(method).result in ("coefficients", "hazards")
        if is_regression and name_key(str(settings.get("course.weight", ""))) in self._propensities:
            settings.setdefault("course.errors", "robust")  # in a balanced trial they are all 2, but still no counts
        require(entry_of(method).kind == "tables", f"{method!r} is no method on tables; use `p2pfl submit` to train")
        if self._frames:
            answer = _rehearsed(settings, self._frames)
        else:
            job = self._job(with_settings({}, settings))
            if job.wants_rare_cells and self._proposed:  # it ran before the last approval of the study
                job = self._job(with_settings({}, settings))
            answer = self._service.result(job.id)
            for site, reason in job.left_out.items():
                if not self._sites or site in self._sites:
                    log.warning("the answer is without %s: %s", site, reason)
        return cast("MethodResult", result_of(result_entries(method, answer)))

    def run(self, *arguments: object, runs: str | Path = "runs") -> Path:
        """Have the sites run the script with these arguments, such as "--lr", 0.01. Each call is a new job.

        Returns its folder in `runs`, which `p2pfl.load_run` and `p2pfl report` open. If the job stops early, its run so
        far is there too, and this raises CourseError.
        """
        require(self.name.endswith(".py"), f"{self.name or 'a rehearsal'} is no script; write study('tagger.py')")
        require(not self.settings, "a script chooses its own rows and columns; leave out where and derive")
        job_id = self._service.submit_script(self.name, arguments, at=self._sites)
        job = self._service.follow(job_id, log.warning)
        if job.is_stopped:
            raise self._service.fetch_stopped(job, Path(runs, job_id[:8]))
        self._service.result(job_id)  # raises the reason if it has none
        return self._service.fetch(job_id, Path(runs, job_id[:8]))

    def _job(self, tables: dict[str, Any]) -> JobView:
        study = self._proposed or self._service.propose(self.name, self._scope)
        return self._service.follow(self._service.submit(tables, self.name, at=self._sites, study=study), log.warning)

    @property
    def _derived(self) -> dict[str, str]:
        return dict(self.settings.get("data.derive", {}))

    def _needed(self, course: Mapping[str, Any]) -> dict[str, str]:
        """The derived columns that a formula reads. Sites would have to judge any others, too."""
        formula = read_formula(course.get("formula", ""))
        if not formula.response or formula.takes_all:
            return self._derived
        texts = (*formula.derive.values(), self.settings.get("data.where") or "true")
        named = [formula.response, formula.features, *formula.roles.values(), *(parse(each).columns for each in texts)]
        named.append(formula.removed)
        named.append([course.get("weight") or self.settings.get("course.weight", "")])
        wanted = {name_key(name) for names in named for name in names}
        for name, expression in reversed(in_sequence(self._derived).items()):
            wanted.update(map(name_key, expression.columns) if name_key(name) in wanted else ())
        return {name: text for name, text in self._derived.items() if name_key(name) in wanted}

    def _with(self, settings: Mapping[str, Any]) -> Study:
        return replace(self, settings={**self.settings, **settings})

    def _serving(self) -> list[SiteView]:
        sites = [] if self._frames else self._service.sites()
        return [site for site in sites if any(offer.name == self.name for offer in site.offers)]

    def _offers(self) -> list[DataOffer]:
        sites = [each for each in self._serving() if not self._sites or {each.name, each.id} & {*self._sites}]
        return [offer for site in sites for offer in site.offers if offer.name == self.name]


def _rehearsed(settings: dict[str, Any], frames: Sequence[Any]) -> bytes:
    """Simulate a question, on a thread because a notebook has an event loop."""
    from p2pfl.simulator import simulate  # noqa: PLC0415 - real sites need no simulator

    masks = {"course.privacy": "masked" if len(frames) >= FEWEST_MASKED else "plain"}
    sites = {"course.server_trains": True, "topology.n": len(frames), "partition.scheme": "own"}
    whole = with_settings({}, masks | settings | sites)
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(simulate, whole, data=dict(enumerate(frames))).result().result.encode()
