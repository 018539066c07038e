"""The last question of a regression with `course.by_site`: each site fits the model alone, and tells its estimates.

A site runs the whole method without masks on its own table, so its rows meet all limits on small cells by themselves.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

import msgspec

from p2pfl.data.names import listed, matches, value_key
from p2pfl.data.site_table import SiteTable
from p2pfl.errors import CourseError
from p2pfl.sums.protocols.exact import Total
from p2pfl.tables.methods.preparing import PreparedMethod
from p2pfl.tables.methods.regressing import FitQuestion, RegressionSettings
from p2pfl.tables.methods.totals import decoded
from p2pfl.tables.regression.estimates import CoxResult, GlmResult
from p2pfl.tables.regression.meta_analysis import SiteEstimate, TermBySite, random_effects
from p2pfl.tables.sums.added import AddedRows
from p2pfl.tables.sums.method import Question, UnmaskedAnswer, run_alone
from p2pfl.tables.variables.design import Design

__all__ = ["FittedBySite"]

_BY_SITE = b"s"  # the first byte of the question and the state; the pooled result follows
_TOLD = ("estimate", "error", "low", "high")
_ALONE: dict[str, Any] = {"privacy": "plain", "site_intercepts": False, "baseline": "site", "step": 0.0}


class FittedBySite(PreparedMethod):
    """`glm` or `cox`, followed by the estimates of each site if the course asks for them."""

    settings: RegressionSettings

    def _model(self, result: bytes) -> GlmResult | CoxResult:
        return cast("GlmResult | CoxResult", msgspec.json.decode(result, type=self.result))

    def tell(self, question: bytes, table: SiteTable, min_rows: int) -> bytes:
        """The estimates of a site; none if its rows do not allow the same model."""
        if question[:1] != _BY_SITE or not self.settings.by_site:
            return super().tell(question, table, min_rows)
        pooled = self._model(question[1:])
        # The errors are the pooled ones, as a site's own weights may happen to be whole.
        alone = self._alone(pooled.design, table, min_rows, pooled.errors)
        effects = alone.effects if alone is not None and _meaning(alone) == _meaning(pooled) else []
        return msgspec.msgpack.encode(
            [{"site": table.name} | {key: getattr(each, key) for key in _TOLD} for each in effects]
        )

    def _alone(self, design: Design, table: SiteTable, min_rows: int, errors: str) -> GlmResult | CoxResult | None:
        """The model of a site's own rows, if they allow one."""
        own = matches([*(each.name for each in design.features), *self._roles.values()], table.columns)
        table = replace(table, columns={name: table.columns[mine] for name, mine in own.items()})
        changes = {key: each for key, each in _ALONE.items() if hasattr(self.settings, key)}
        changes["errors"] = errors
        settings = replace(self.settings, **changes)
        method = PreparedMethod(cast("Any", type(self.learner))(settings), settings, self.data, self.seed)
        try:
            return self._model(run_alone(method, [table], max(min_rows, design.min_rows)))
        except CourseError:  # its sentence may name a small cell, so it stays here
            return None

    def added(self, question: bytes, table: SiteTable) -> AddedRows:
        """See DesignedMethod. A site that cannot fit the model alone tells nothing of its own."""
        design = msgspec.msgpack.decode(question[1:], type=FitQuestion).design

        def is_told_alone() -> bool:
            alone = self._alone(design, table, table.min_rows, "model") if self.settings.by_site else None
            return alone is not None and _categories(alone.design) == _categories(design)

        return replace(super().added(question, table), is_told_alone=is_told_alone)

    def advance(self, state: bytes, total: Total | Sequence[UnmaskedAnswer]) -> Question | bytes:
        """Ask the sites when the pooled model is there, and add their answers to it."""
        if state[:1] == _BY_SITE and not isinstance(total, Total):
            return msgspec.json.encode(_with_sites(self._model(state[1:]), total))
        if isinstance(following := super().advance(state, total), Question) or not self.settings.by_site:
            return following
        return Question(_BY_SITE + following, _BY_SITE + following, summed=False, same_round=True)


def _meaning(model: GlmResult | CoxResult) -> object:
    """Equal for two models whose estimates can be compared: they have the same terms, references and event."""
    return _categories(model.design), [each.factors for each in model.effects]


def _categories(design: Design) -> object:
    columns = filter(None, (*design.features, design.label))
    return [(each.name, [*map(value_key, each.values or ())]) for each in columns]


def _with_sites(model: GlmResult | CoxResult, told: Sequence[UnmaskedAnswer]) -> GlmResult | CoxResult:
    sites, silent = [], []
    for each in told:
        if not (estimates := decoded(each, list[SiteEstimate])):
            silent.append(each.site)
        elif len(estimates) == len(model.effects):
            sites.append([msgspec.structs.replace(own, site=own.site or each.site) for own in estimates])
        else:
            raise CourseError(f"{each.site} has told of other terms than it was asked for")
    if silent:
        why = "the rows there do not allow all terms, or not within min_rows; use fewer terms, or merge rare values"
        model.notes.append(f"there are no own estimates of {listed(silent)}, because {why}")
    if len(silent) == 1 and sites and model.design.min_rows > 1:
        sites.remove(partner := max(sites, key=lambda own: own[0].error))
        model.notes.append(f"those of {partner[0].site!r} are hidden too, or the pooled model would give them away")
    if silent:
        # Few events in an arm silence a site, so those that remain have weaker or opposite effects.
        model.notes.append(
            "there is no meta-analysis, because the outcomes decide which sites are left out, so the others can be "
            "far from typical; the pooled estimates use all sites"
        )
    combines = len(sites) > 1 and not silent
    for term, *own in zip(model.effects, *sites, strict=True) if sites else ():
        model.by_site += (TermBySite(term.name, own, random_effects(own) if combines else None),)
    return model
