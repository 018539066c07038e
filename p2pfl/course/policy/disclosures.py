"""The table of everything that can leave a site. It makes the terms that a user reads, and bars all other messages."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from p2pfl.course.policy.terms import Terms
from p2pfl.privacy.policy import Policy
from p2pfl.wire.reveals import Reveals

__all__ = ["DISCLOSURES", "UPDATES", "Disclosure", "barred", "leaving"]


@dataclass(frozen=True, slots=True)
class Disclosure:
    """One thing that can leave a site."""

    what: str
    sender: Literal["node", "trainer", "server", "first", "hub", "edge"]
    """`first`: the hub, the first client of a hub without data, and all sites that prepare their data together."""
    to: str
    """`{receiver}` stands for the nodes that get its update."""
    kinds: tuple[Reveals, ...]
    """The kinds of messages that carry it and nothing else."""
    how: Callable[[Terms], str] = lambda terms: "yes"
    """The form in which it leaves in a course; empty if it does not. By default it leaves in every course."""


def _of_rows(terms: Terms) -> str:
    return "yes" if terms.kind.shares_model else ""


def _of_columns(terms: Terms) -> str:
    return "yes" if terms.family == "vertical" else ""


def _describes(terms: Terms) -> str:
    return "yes" if terms.result == "relevance" else ""


def _surveyed(terms: Terms) -> str:
    selects = _of_columns(terms) and (terms.settings.select_iv or terms.settings.select_correlation)
    return "once" if _describes(terms) else "once, to select columns" * bool(selects)


def _open(terms: Terms) -> str:
    if terms.sums or not _of_rows(terms):
        return ""
    return "with noise" if terms.noise.mode in ("ldp", "decor") else "without noise"


def _masked(terms: Terms) -> str:
    return _of_rows(terms) and terms.sums and ("without noise" if terms.noise.plain else "with noise")


def _has_ranges(terms: Terms) -> bool:
    """Whether masked sums take their scale from the updates. With shared noise, the scale is public."""
    return bool(_masked(terms)) and terms.noise.mode != "ddp"


def _extents(terms: Terms) -> str:
    return "in a masked sum" if _has_ranges(terms) else ""


def _ranges(terms: Terms) -> str:
    return "rounded" if _has_ranges(terms) else _masked(terms) and "only public bounds"


def _counts(terms: Terms) -> str:
    if terms.family == "vertical":
        return "only the number"
    if terms.noise.per_example and terms.kind.trains:
        return "only the number, which counts as public"
    if not terms.noise.plain or not terms.kind.trains or (terms.sums and terms.family == "gossip"):
        return ""
    return "only in the sum" if terms.sums else "if the method weights by them" if terms.family == "gossip" else "yes"


def _values(terms: Terms) -> str:
    return _of_rows(terms) and ("if listed, or in min_rows rows" if terms.noise.plain else "if listed")


def _means(terms: Terms) -> str:
    """Of one site alone: where sites do not pool them, or all have the same data set."""
    own, data = terms.partition.scheme == "own", terms.data
    if own:
        shared = data.standardise == "auto" or (data.standardise is True and bool(data.smiles))
        alone = shared and not data.ranges and terms.noise.plain and not terms.sums
        return _of_rows(terms) and ("only for ratings and graphs" if terms.pools else "rounded") * alone
    told = terms.prepare == "together" and data.standardise is not False
    return "yes" if told and terms.noise.plain and _of_rows(terms) else ""


def _metrics(terms: Terms) -> str:
    return "yes" if terms.sends_metrics and not terms.sums else ""


def _summed_metrics(terms: Terms) -> str:
    return "in a masked sum" if terms.sends_metrics and terms.sums else ""


def _edge_means(terms: Terms) -> str:
    return "yes" if terms.sums and terms.entry.receivers == "edge" else ""


def _host_train(terms: Terms) -> str:
    return "when it joins" if terms.settings.hosts_may_set else ""


def _profile(terms: Terms) -> str:
    hidden = terms.sums or not terms.noise.plain
    return "" if hidden else " and ".join(name for name in ("examples", "speed") if name in terms.settings.ask)


def _row_counts(terms: Terms) -> str:
    return "yes" if terms.settings.tells_rows else ""


def _digests(terms: Terms) -> str:
    certified = terms.settings.is_elected or terms.settings.signed
    return ("only the hash of the masked update" if terms.sums else "yes") if certified else ""


def _server_state(terms: Terms) -> str:
    return "yes" if terms.settings.is_elected else ""


def _choices(terms: Terms) -> str:
    return "without noise" if terms.settings.steered_by else ""


def _with_noise(terms: Terms) -> str:
    return "yes" if terms.noise.plain else "with noise"


def _masked_sums(terms: Terms) -> str:
    masked = (terms.kind.answers_questions and terms.sums) or terms.pooling == "masked"
    return _with_noise(terms) if masked or terms.pools or terms.partition.exchanges_sums else ""


def _neighbours(terms: Terms) -> str:
    return "once, before round 1" if terms.partition.exchanges_sums else ""


def _plain_sums(terms: Terms) -> str:
    if (terms.kind.answers_questions and not terms.sums) or terms.pooling == "plain":
        return _with_noise(terms)
    return "only if fewer than three sites add" if terms.pools and not terms.sums else ""


def _embeddings(terms: Terms) -> str:
    return f"of {terms.settings.projections} rows in each round" if terms.entry.sends == "embeddings" else ""


def _summaries(terms: Terms) -> str:
    return "yes" if terms.family == "personal" and terms.settings.contrast else ""


def _app(terms: Terms) -> str:
    return "yes" if terms.is_flower_app else ""


def _own_statistics(terms: Terms) -> str:
    if terms.own_sums == "course.site_intercepts":
        return "its rows and means, in the totals; small cells included"
    return "without masks" if terms.own_sums == "course.sites" else ""


def _own_estimates(terms: Terms) -> str:
    return "without masks" if terms.own_sums and terms.settings.by_site else ""


UPDATES = (
    Disclosure("Its update", "trainer", "{receiver}", (Reveals.UPDATE, Reveals.OWN_MODEL), _open),
    Disclosure(
        "Its update, masked so that it can only be read as part of a sum",
        "trainer",
        "{receiver}",
        (Reveals.MASKED_UPDATE, Reveals.MASKED_SUM, Reveals.OWN_SHARES, Reveals.OTHER_SHARES),
        _masked,
    ),
)
"""The updates themselves."""

DISCLOSURES = (
    Disclosure("The number of its rows, and its error in training", "trainer", "{receiver}", (), _counts),
    Disclosure(
        "The weight of its update, and for each tensor the power of two above its largest weighted change",
        "trainer",
        "{receiver}",
        (Reveals.MASKED_EXTENTS,),
        _extents,
    ),
    Disclosure(
        "The total weight of a masked sum, and a bound on each of its tensors",
        "server",
        "the sites of the sum",
        (Reveals.RANGES,),
        _ranges,
    ),
    Disclosure(
        "Metrics of a model on its rows, such as the accuracy", "trainer", "the server", (Reveals.METRICS,), _metrics
    ),
    Disclosure("Totals of metrics on its rows", "trainer", "{receiver}", (), _summed_metrics),
    Disclosure(
        "On its held-out rows: counts of the final model's scores by class, or sums of its errors and of the label",
        "trainer",
        "seat 0 or, with an elected leader, any peer; every site gets the metrics of all together",
        (),
        lambda terms: terms.pooling and f"once, at the end, in a {terms.pooling} sum, if there are min_rows such rows",
    ),
    Disclosure("Means of an edge's masked sums", "edge", "its server", (Reveals.UPDATE, Reveals.METRICS), _edge_means),
    Disclosure("The training settings that it has chosen for itself", "trainer", "the hub", (), _host_train),
    Disclosure(
        "The number of its rows or the time of a training, before it is first drawn",
        "trainer",
        "the server",
        (Reveals.PROFILE,),
        _profile,
    ),
    Disclosure(
        "The number of its rows, and a mean of its neighbours' numbers",
        "trainer",
        "its neighbours",
        (Reveals.ROW_COUNTS,),
        _row_counts,
    ),
    Disclosure("The embeddings of single rows", "trainer", "the server and all other sites", (), _embeddings),
    Disclosure("Its model's summaries of public texts", "trainer", "the server and other sites", (), _summaries),
    Disclosure("The hash and the weight of each update", "node", "every node", (Reveals.DIGESTS,), _digests),
    Disclosure(
        "The names of its columns, and the shape of an example", "first", "every node", (Reveals.DESCRIPTION,), _of_rows
    ),
    Disclosure(
        "The weights with which the course begins, if sites train with their own code",
        "first",
        "every node",
        (Reveals.FIRST_MODEL,),
        _of_rows,
    ),
    Disclosure("Values of categories and classes", "first", "every node", (), _values),
    Disclosure("The mean and the deviation of each column, or the mean rating", "first", "every node", (), _means),
    Disclosure(
        "For each column or pixel, the number of cells and the sums of values and squares",
        "first",
        "the hub, which gives all nodes the pooled means, deviations and number of rows",
        (),
        lambda terms: "once, in a sum" if terms.pools else "",
    ),
    Disclosure(
        "Counts and sums over its rows, masked so that only the total of all sites can be read",
        "trainer",
        "the node that adds them",
        (Reveals.MASKED_SUMS,),
        lambda terms: _masked_sums(terms) or (_summed_metrics(terms) and "for the metrics"),
    ),
    Disclosure(
        "The ids of its nodes with edges to other sites, and for each node the number of neighbours elsewhere",
        "trainer",
        "seat 0, which passes the ids on to every site",
        (Reveals.NODE_IDS,),
        _neighbours,
    ),
    Disclosure(
        "The features of its nodes, in sums of two or more nodes",
        "trainer",
        "the sites that hold their neighbours, or neighbours of those",
        (),
        _neighbours,
    ),
    Disclosure(
        "A generator of nodes like its own, embeddings of single nodes, and gradients that can show their features",
        "trainer",
        "the server, and through it every other site; each gets only the sum of the gradients for its own generator",
        (),
        lambda terms: "in the first rounds" if terms.entry.sends == "generators" else "",
    ),
    Disclosure(
        "Counts and sums over its rows",
        "trainer",
        "the node that adds them",
        (Reveals.PLAIN_SUMS,),
        _plain_sums,
    ),
    Disclosure(
        "The names and kinds of its columns, its min_rows, and the values that so many of its rows share",
        "trainer",
        "the node that adds the sums",
        (Reveals.SITE_NOTE,),
        lambda terms: "yes" if terms.kind.answers_questions and terms.noise.plain else "",
    ),
    Disclosure(
        "Its own number of rows, and the means, missing cells and zeros of its columns, without small cells",
        "trainer",
        "every site",
        (),
        _own_statistics,
    ),
    Disclosure("The estimates of a regression on its own rows", "trainer", "every site", (), _own_estimates),
    Disclosure(
        "Statistics over the rows of all sites",
        "server",
        "every site",
        (Reveals.POOLED,),
        lambda terms: _masked_sums(terms) or _plain_sums(terms),
    ),
    Disclosure(
        "Models that combine the updates of several sites",
        "server",
        "the nodes that it works with",
        (Reveals.COMMON_MODEL, Reveals.EVALUATED_MODEL, Reveals.FINAL_MODEL, Reveals.MIXED_MODEL),
        _of_rows,
    ),
    Disclosure("The mean of each round's updates, and the server's state", "server", "every node", (), _server_state),
    Disclosure("Which model is best on its held-out rows, and when to stop", "server", "every node", (), _choices),
    Disclosure(
        "Which of its rows the others have too",
        "trainer",
        "the other parties",
        (Reveals.IDS, Reveals.ROWS),
        _of_columns,
    ),
    Disclosure(
        "For each single row, a score or its side of each split",
        "trainer",
        "the party with the labels",
        (Reveals.ROW_VALUES,),
        lambda terms: "" if _describes(terms) else _of_columns(terms),
    ),
    Disclosure(
        "For each single cell, the number of its range, or that it is missing",
        "trainer",
        "the party with the labels",
        (Reveals.ROW_BINS,),
        lambda terms: ("with noise" if terms.settings.column_epsilon else "without noise") if terms.sends_bins else "",
    ),
    Disclosure(
        "Which splits in a party's columns go best with the labels",
        "trainer",
        "the party with these columns",
        (Reveals.CHOSEN_SPLITS,),
        lambda terms: "yes" if terms.sends_bins else "",
    ),
    Disclosure(
        "How each column goes with the labels",
        "trainer",
        "the parties with that column and with the labels",
        (Reveals.RESIDUALS, Reveals.COLUMN_SUMS),
        _of_columns,
    ),
    Disclosure(
        "For each column, the rows and the labels in each bin, or its correlation with the label",
        "trainer",
        "the party with the labels",
        (),
        _surveyed,
    ),
    Disclosure("The names of its columns", "trainer", "the party with the labels", (), _describes),
    Disclosure(
        "Whatever a Flower app puts into its messages", "node", "the other end of the app", (Reveals.APP_MESSAGE,), _app
    ),
    Disclosure("The course, and hashes of its code", "hub", "every node", (Reveals.COURSE, Reveals.SOURCES)),
    Disclosure(
        "The node's name, addresses, software, clock and speed, whether its disk is full, invitations and removals",
        "node",
        "every node",
        (Reveals.NODE,),
    ),
    Disclosure(
        "Its consent to being left out, which sites were in its sums, and which ones its operator has left out",
        "trainer",
        "the server; the consent to every node",
        (),
        lambda terms: "yes" if terms.waits_for_sites else "",
    ),
    Disclosure("That a request failed, and the kind of the error", "node", "the node that asked", (Reveals.FAILURE,)),
    Disclosure("The names of the rules by which it refuses a course", "trainer", "the hub", (Reveals.REFUSAL,)),
)
"""Everything besides updates."""


def leaving(terms: Terms) -> list[tuple[Disclosure, str]]:
    """The things that can leave a site in a course, each with its form."""
    return [(each, how) for each in (*UPDATES, *DISCLOSURES) if (how := each.how(terms))]


def barred(policy: Policy, terms: Terms, *, trains: bool = True) -> frozenset[Reveals | None]:
    """The kinds of messages that a course does not have. None stands for types without a declaration.

    A user's own algorithm may send anything, unless it promises protection. Even then it may have messages without a
    declaration, unless the policy requires that protection.
    """
    if terms.family == "own" and not terms.sums and terms.noise.plain:
        return frozenset()
    own = (each for each, _ in leaving(terms) if not (trains and each.sender == "edge"))
    allowed: set[Reveals | None] = {Reveals.NOTHING, *(kind for each in own for kind in each.kinds)}
    if not (policy.require or policy.sum_rules or policy.epsilon_rules):
        allowed.add(None)
    return frozenset({*Reveals, None} - allowed)
