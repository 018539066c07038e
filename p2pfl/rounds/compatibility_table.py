"""The compatibility table: which options of a course file work together, and with which algorithms.

To add a conflict, add one row to `TABLE`. What only one algorithm needs belongs to its declaration, in
`Traits.requires`. Ranges and choices of single fields are checked by the settings classes.
"""

from dataclasses import fields

from p2pfl.aggregators.rules import rules_where
from p2pfl.data.specs import PartitionSpec
from p2pfl.learn.specs import BY_CLIENTS, CLIENT, UNSEEN
from p2pfl.privacy.spec import COORDINATED
from p2pfl.rounds.privacy_names import CONSISTENT, HOOD, PRIVACY, SECAGG, THRESHOLD
from p2pfl.rounds.requirement import SET, UNSET, Requirement, Values, including, only, other_than
from p2pfl.sums.encoding import MIN_BITS

__all__ = ["CHECKPOINTS", "OWN_DATA", "TABLE", "VARIED", "WITHOUT_GOAL"]

CHECKPOINTS = "--checkpoint-every"
VARIED = "[nodes] with data or model"
OWN_DATA = "[nodes] with data"
_SECRET = only(*PRIVACY[1:])
_WITHOUT_NARROW_WORDS = {"course.secagg.bits": Values(lambda bits: not 0 < bits < MIN_BITS, f"{MIN_BITS} or more")}
_NOISY = only(*COORDINATED)
_EXAMPLE = {"privacy.unit": only("example"), "algorithm.of_tables": UNSET}
_NOISY_SUMS = {"privacy": SET, "algorithm.of_tables": SET}
_SHARED_STEP = {**_EXAMPLE, "privacy.mode": only("ddp")}
_DP_SGD = {**_EXAMPLE, "privacy.mode": only("ldp")}
_BY_CLIENTS = only("clients", "both")
_NOT_BY_CLIENTS = only("server", "none")
_SERVER, _GOSSIP = {"algorithm.server": SET}, {"algorithm.server": UNSET}
_NEVER_STOPS = {"course.patience": only(0), "course.target": only(0), "course.target_accuracy": only(0)}
WITHOUT_GOAL = {"course.keep": only("last"), **_NEVER_STOPS}
"""The needs of a course in which no metric chooses the final model or the last round."""
_OPEN_SERVER = {"topology.open": SET, **_SERVER}
_ENDLESS = {"course.endless": SET}
_RULES_WITH_END = rules_where(lambda rule: not rule.endless)
_ELECTS = {"course.coordinator": only("elect")}
_TRAINS = {"course.server_trains": SET}
_BY_ROWS = {"course.weights": only("examples"), **_GOSSIP}
_OPEN_PEERS = {"topology.open": SET, **_GOSSIP}
_FEDGCN = {"partition.scheme": only("own"), "partition.edges": only("sums", "neighbours")}
_HOSTS_SET = {"course.hosts_may_set": SET}
_ADAPTIVE, _ASKS = {"course.deadline": only("adaptive")}, {"course.ask": SET}
_HALVED = {"model.wire": only("bfloat16")}
_ALIKE = {
    "compress.up.select": only("all", "random-k"),
    "compress.up.values": only("float32"),
    "compress.up.memory": only("error"),
    "compress.up.entropy": only("none"),
}
_DEALING = {
    f"partition.{each.name}": only(each.default)
    for each in fields(PartitionSpec)
    if each.name not in ("scheme", "columns")
}

TABLE = (
    # Rounds, evaluation and the end of a run
    Requirement({"course.unseen": SET}, {"course.evaluate": _BY_CLIENTS}, "unseen clients are only evaluated"),
    Requirement({"course.target": SET}, {"course.best_by": SET}, "the target is a value of that metric"),
    Requirement(
        {"course.best_by": Values(lambda name: name.startswith(BY_CLIENTS), f"{CLIENT}* or {UNSEEN}*")},
        {"course.evaluate": _BY_CLIENTS},
        "only clients measure this metric",
    ),
    Requirement(
        {"metrics.clients": SET},
        {"course.evaluate": only("clients", "both", "test")},
        "these metrics come from clients that evaluate",
    ),
    Requirement({"course.finetune_reset": SET}, {"course.finetune_epochs": SET}, "the new tensors must be trained"),
    # An adaptive deadline
    Requirement(_ADAPTIVE, {"course.deadline_seconds": SET}, "the deadline begins with this value"),
    Requirement(_ADAPTIVE, {"course.min_clients": SET}, "this number of updates makes a round good"),
    Requirement(_ADAPTIVE, {"algorithm.rounds": SET}, "it has no rounds that wait for a cohort"),
    Requirement(
        _ADAPTIVE,
        {"course.privacy": only("plain"), "privacy": UNSET},
        "repeated rounds would use up the sites' sums or budgets",
    ),
    # Sizes and speeds of clients
    Requirement(
        _ASKS,
        {"course.privacy": only("plain"), "privacy": UNSET},
        "the number of a site's examples is hidden, and the time of its training would show it",
    ),
    Requirement(
        _ASKS,
        {"course.sampler": other_than("uniform", "another sampler")},
        "the uniform sampler would not use the answers",
    ),
    Requirement({"course.ask": including("speed")}, {"train.function": UNSET}, "the speed is measured on one batch"),
    # A course without an end
    Requirement(_ENDLESS, _NEVER_STOPS, "this setting would end the course"),
    Requirement(
        _ENDLESS,
        {
            "course.keep": only("last"),
            "course.finish": only("own"),
            "metrics.pooled": UNSET,
        },
        "this happens after the last round, and there is none",
    ),
    Requirement(_ENDLESS, {"privacy": UNSET}, "every round spends privacy, so no budget would last"),
    Requirement(
        _ENDLESS,
        {"course.privacy": other_than(HOOD)},
        "on most graphs, sums of neighbours stop for good when one node is lost",
    ),
    Requirement(
        _ENDLESS,
        {"train.schedule": only("constant", "cosine")},
        "the learning rate would fall to zero, and new data would teach nothing",
    ),
    Requirement(
        _ENDLESS,
        {"course.robust.rule": Values(lambda rule: rule not in _RULES_WITH_END, "another rule")},
        "this rule changes with the share of the rounds that are done",
    ),
    # An elected leader
    Requirement(_ELECTS, {"algorithm.rounds": SET}, "peers vote on synchronous rounds, and it has none"),
    Requirement(_ELECTS, {"privacy.mode": only("plain", "ldp", "ddp")}, "central noise needs one trusted server"),
    Requirement(_ELECTS, {CHECKPOINTS: UNSET}, "a checkpoint does not hold the votes"),
    # A server that trains
    Requirement(
        _TRAINS, {"algorithm.rounds": SET}, "the server trains in each synchronous round, which it does not have"
    ),
    Requirement(_TRAINS, {"course.unseen": UNSET}, "the server could be drawn as a client that never trains"),
    Requirement(
        {"privacy.mode": only("cdp"), "algorithm.of_tables": UNSET},
        {"course.server_trains": UNSET},
        "the server's ledger counts the models that it publishes, and cannot count its own examples too",
    ),
    # An open course with a server
    Requirement(_OPEN_SERVER, {"course.unseen": UNSET}, "unseen clients are drawn from a fixed number of seats"),
    Requirement(
        _OPEN_SERVER,
        {"privacy.mode": only("plain", "ldp")},
        "the noise of other modes is planned for a fixed number of clients",
    ),
    Requirement(
        _OPEN_SERVER,
        {"course.robust.groups": UNSET},
        "the groups would change with the clients, and sums of changing groups reveal single updates",
    ),
    Requirement({"algorithm.party_model": SET}, {"topology.open": UNSET}, "the model needs the columns of every party"),
    Requirement({"algorithm.of_tables": SET}, {"topology.open": UNSET}, "all its sums must be over the same sites"),
    # A server that sees each update and answers each seat
    *(
        Requirement({option: values}, {"algorithm.needs_each_update": UNSET}, why)
        for option, values, why in (
            ("course.privacy", _SECRET, "its server needs each single update, and would get only their sum"),
            ("privacy.mode", only("cdp", "ddp"), "this noise protects only a sum, and its server uses single updates"),
            ("course.coordinator", only("elect"), "every peer would hold what its server keeps of each single site"),
            ("course.robust", SET, "a rule makes one vector of all updates, and its server needs each"),
            ("course.diagnose", SET, "its clients start from different models"),
            ("course.keep", only("best"), "it has many models at a time"),
            ("course.server_trains", SET, "the server would need a model of its own beside the global one"),
            ("topology.open", SET, "its server keeps a state for each of a fixed set of seats"),
        )
    ),
    # FedGCN between sites with their own files
    Requirement(_FEDGCN, _SERVER, "peers would begin round 1 while others still wait for their sums"),
    Requirement(_FEDGCN, {"privacy": UNSET}, "exact sums of features would get around the noise"),
    Requirement(
        _FEDGCN,
        {"topology.open": UNSET, "course.endless": UNSET},
        "the sums of neighbours are made once, over all sites",
    ),
    # Secure aggregation
    Requirement(
        {"course.privacy": _SECRET},
        {
            "course.sampler": only("uniform"),
            "course.diagnose": UNSET,
            "attack.name": other_than("nan"),
        },
        "the server learns only sums, and nothing of a single client",
    ),
    Requirement(
        {"course.privacy": _SECRET, "course.evaluate": _BY_CLIENTS},
        {"metrics.clients": UNSET, VARIED: UNSET},
        "the server learns only the totals of all clients' metrics",
    ),
    Requirement(
        {"course.privacy": _SECRET, "topology.open": SET},
        {"course.evaluate": _NOT_BY_CLIENTS},
        "the totals before and after a client joins would show its metrics, whereas metrics.pooled adds them only once",
    ),
    Requirement({"course.privacy": _SECRET}, {"algorithm.rounds": SET}, "sums are made in rounds, and it has none"),
    Requirement(
        {"course.privacy": _SECRET},
        {"privacy.mode": only("plain", "ddp")},
        "the noise of other modes does not come in shares",
        unless=_DP_SGD,
    ),
    Requirement(
        {"privacy.mode": only("ddp"), "algorithm.of_tables": UNSET},
        {"course.privacy": only(SECAGG, CONSISTENT)},
        "the noise of this mode is in sums of masked updates",
    ),
    Requirement(
        {"course.privacy": only(THRESHOLD)},
        _WITHOUT_NARROW_WORDS,
        "the field of its shares has no room for quantized entries",
    ),
    Requirement(
        {"course.privacy": _SECRET, "privacy.mode": only("ddp")},
        _WITHOUT_NARROW_WORDS,
        "quantization takes its scale from the updates, and shared noise needs a public one",
    ),
    Requirement(
        {"course.privacy": only(HOOD)},
        {
            "course.signed": UNSET,
            "course.diagnose": UNSET,
            "course.missing": only("self"),
            "course.robust": UNSET,
            "privacy.mode": only("plain", "ldp"),
            "attack.name": other_than("nan"),
        },
        "a node learns only the sum of its neighbours' models",
    ),
    Requirement(
        {"course.privacy": only(HOOD)},
        {"course.finish": only("own")},
        "to agree on one model, nodes would show their own to a neighbour",
    ),
    Requirement(
        {"course.privacy": only(HOOD)},
        {"compress": UNSET},
        "masks cancel only if all neighbours send all entries on one scale, so send fewer bits by course.secagg.packed",
    ),
    # An open course among peers
    Requirement(_OPEN_PEERS, {"algorithm.opens": SET}, "it relies on fixed neighbours, or on a list of all nodes"),
    Requirement(_OPEN_PEERS, {"topology.family": UNSET}, "the peers choose their links themselves"),
    Requirement(_OPEN_PEERS, {"course.signed": UNSET}, "every node would keep the signatures of all others"),
    Requirement(
        _OPEN_PEERS,
        {"course.privacy": only("plain"), "privacy.mode": only("plain", "ldp")},
        "masks and paired noise need neighbours that are known in advance, and a node could choose its own",
    ),
    Requirement(_OPEN_PEERS, {CHECKPOINTS: UNSET}, "a checkpoint does not hold the changing links"),
    *(
        Requirement({name: SET}, needs, "only an open course among peers outlives any of its nodes", unless=unless)
        for name in ("availability.replaced", "availability.split")
        for needs, unless in (({"topology.open": SET}, None), ({"algorithm.server": UNSET}, _ELECTS))
    ),
    # Robust rules
    Requirement(
        {"course.robust": SET}, {"algorithm.comparable_updates": SET}, "its clients send updates of different things"
    ),
    Requirement(
        {"course.robust": SET},
        {"algorithm.sends_extra_state": UNSET},
        "its clients send more than a model, and the server's state must follow the true mean of that",
    ),
    Requirement(
        {"course.robust": SET, **_SERVER},
        {"privacy.mode": only("plain", "ldp")},
        "the noise of other modes is for a mean",
    ),
    Requirement(
        {"course.robust": SET, **_GOSSIP}, {"privacy.mode": only("plain")}, "the noise is for a mean", unless=_DP_SGD
    ),
    Requirement(
        {"course.robust": SET, "course.privacy": _SECRET},
        {"course.robust.groups": SET},
        "single updates are hidden, and the rule can only compare groups of clients",
    ),
    Requirement({"course.robust.groups": SET}, {"course.privacy": _SECRET}, "groups are for hidden updates only"),
    Requirement({"attack.lies": SET}, _GOSSIP, "only nodes in gossip ask each other where they are"),
    # Gossip that weighs sites by their rows
    Requirement(_BY_ROWS, {"algorithm.weighs": SET}, "it has weights of its own"),
    Requirement(_BY_ROWS, {"course.robust": UNSET}, "a liar could claim any number of rows"),
    Requirement(_BY_ROWS, {"privacy.mode": only("plain")}, "the noise would not hide a site's rows", unless=_DP_SGD),
    Requirement(_BY_ROWS, {"course.lazy": only(True)}, "the nodes may diverge with these weights"),
    # Diagnostics of updates
    Requirement(
        {"course.diagnose": SET}, {"algorithm.comparable_updates": SET}, "its clients send updates of different things"
    ),
    Requirement({"course.diagnose": SET, **_GOSSIP}, {"compress": UNSET}, "the metrics are of whole models"),
    Requirement(
        {"course.diagnose": SET, **_SERVER},
        {"privacy.mode": only("plain")},
        "the metrics would reveal what the noise hides",
    ),
    Requirement({"course.diagnose": SET, **_GOSSIP}, {"course.private": UNSET}, "the metrics are of whole models"),
    # Differential privacy
    *(
        Requirement(
            {"privacy.mode": only(mode)},
            {"algorithm.privacy": including(mode)},
            f"this privacy mode needs {needed}",
            unless=_DP_SGD,
        )
        for mode, needed in (
            ("cdp", "one server that gets the plain mean of a synchronous round"),
            ("ddp", "one masked sum of all clients of a synchronous round"),
            ("ldp", "each update to be one bounded change of a known model, unless privacy.unit is 'example'"),
            ("decor", "neighbours that mix plain models in step, so that their noise cancels"),
        )
    ),
    Requirement(
        {"privacy.mode": _NOISY, **_SERVER},
        {"course.weights": only("equal")},
        "updates must weigh the same",
        unless=_DP_SGD,
    ),
    Requirement(
        {"privacy.mode": _NOISY, **_SERVER},
        {"course.sampler": only("uniform"), "course.evaluate": _NOT_BY_CLIENTS},
        "clients would tell the server metrics without noise",
    ),
    Requirement(
        {"privacy.mode": _NOISY, **_SERVER},
        {"algorithm.sends_extra_state": UNSET},
        "its clients send more than a model, which cannot be clipped as one",
        unless=_DP_SGD,
    ),
    Requirement(
        {"privacy.mode": only("ddp")},
        {"algorithm.whole": SET, "course.private": UNSET},
        "this noise is for whole models only",
    ),
    Requirement(
        {"privacy": SET, **_GOSSIP},
        {"course.order": only("adapt"), "course.private": UNSET},
        "the noise is for whole models that were just trained",
    ),
    Requirement({"privacy": SET}, {"partition.edges": only("own")}, "sums of features would be sent without noise"),
    # DP-SGD
    Requirement(_EXAMPLE, {"algorithm.only_fits": SET}, "it reads examples in other ways than by one training a round"),
    Requirement(
        _EXAMPLE,
        {"train.function": UNSET, "model.name": other_than("own", "a model that p2pfl trains")},
        "your own code would train without clipping and noise (for a script, remove [privacy], and pass "
        "noise=p2pfl.RecordNoise(...) to p2pfl.Group)",
    ),
    Requirement(
        _EXAMPLE,
        {
            "train.sam_rho": UNSET,
            "train.repeat": only(1),
            "train.accumulate": only(1),
            "train.within_seconds": UNSET,
            "course.finetune_epochs": UNSET,
        },
        "the noise is planned for a fixed number of steps, each with one gradient of a new batch",
    ),
    Requirement(
        _EXAMPLE,
        {"train.precision": only("float32"), "train.tier": only("auto", "plain")},
        "only the plain tier clips each example, and it needs exact norms",
    ),
    Requirement(
        {"privacy": SET, **_GOSSIP},
        WITHOUT_GOAL,
        "a node's examples would choose its model or its last round, without noise",
        unless={
            "partition.scheme": other_than("own", "a shared data set"),
            "course.evaluate": only("test"),
            "course.best_by": other_than("train_loss", "a metric of the test examples"),
        },
    ),
    Requirement(
        {"course.personal": only("ditto"), **_GOSSIP}, {"course.keep": only("last")}, "a node has two models at a time"
    ),
    Requirement(
        {**_EXAMPLE, **_GOSSIP},
        {"course.evaluate": only("test", "none")},
        "a node would measure models on its examples without noise",
    ),
    Requirement(
        {**_EXAMPLE, "data.ranges": UNSET},
        {"data.standardise": only("auto", False), "data.missing": other_than("fill", "'drop'")},
        "one example would change the means by which all others are prepared, whereas data.ranges is public",
    ),
    Requirement(
        {**_EXAMPLE, "data.standardise": only(False)},
        {"data.missing": other_than("fill", "'drop'")},
        "cells would be filled by means, which one example changes for all others",
    ),
    Requirement(
        _EXAMPLE,
        {"partition.scheme": other_than("bootstrap"), "data.negatives": UNSET},
        "one example would be in several rows, whose epsilons add up",
    ),
    Requirement(
        {**_EXAMPLE, "partition.scheme": only("own")},
        {"data.min_group": only(1), "data.train_per_class": UNSET},
        "the number of rows that a site tells would depend on what they hold",
    ),
    Requirement(
        _SHARED_STEP,
        {"algorithm.server": SET},
        "among peers, an update is in the sum of each neighbour, which needs noise of its own; use 'ldp' there",
    ),
    Requirement(
        _SHARED_STEP,
        {
            "train.epochs": only(1),
            "train.steps": only(0, 1),
            "train.optimizer": only("sgd"),
            "train.momentum": only(0),
            "train.clip": UNSET,
            "train.label_smoothing": UNSET,
            "nodes": UNSET,
            "compress": UNSET,
        },
        "a round is one plain step on the examples of all clients, which the server takes",
    ),
    Requirement(
        _EXAMPLE, {"attack.radius": UNSET}, "the attacker would move its weights in the middle of a private step"
    ),
    Requirement({"partition.scheme": only("bootstrap")}, {"data.person": UNSET}, "it deals and counts single rows"),
    Requirement(
        {"privacy": SET, "data.timeline": SET, "data.person": UNSET},
        {"data.test_from": SET},
        "with noise, the held-out period must begin at a public time, which no row can move",
    ),
    Requirement(
        {"privacy": SET, "data.person": SET}, {"data.test_from": UNSET}, "with noise, whole persons are held out"
    ),
    # Compression
    Requirement(
        {"compress": SET},
        {"algorithm.compresses": SET},
        "compression needs a model that both ends know, from which updates differ little; in gossip, choco keeps one",
    ),
    Requirement(
        {"compress.up.incremental": SET, **_SERVER},
        {"course.quorum": only(1), "course.deadline_seconds": only(0), "course.over_selection": only(0)},
        "with compress.up.memory = 'ef21', the server needs every update",
    ),
    Requirement({"compress.up.incremental": SET}, {"algorithm.rounds": SET}, "ef21 needs stale updates too"),
    Requirement(
        {"compress.up.incremental": SET, **_SERVER},
        {"course.robust": UNSET, "course.diagnose": UNSET},
        "with compress.up.memory = 'ef21', the server gets only the changes of updates, and cannot compare updates",
    ),
    Requirement(
        {"course.robust.rule": only(*rules_where(lambda rule: not rule.sparse)), **_SERVER},
        {"compress.up.select": only("all", "low-rank")},
        "most clients would leave out each entry, so this rule would make it zero, unlike multi-krum",
    ),
    Requirement({"course.privacy": _SECRET}, _ALIKE, "masks cancel only on the same entries, in one format"),
    Requirement({"privacy.mode": only("cdp")}, _ALIKE, "other kinds of compression would undo the clipping"),
    Requirement(
        {"course.privacy": _SECRET},
        {"compress.down": UNSET},
        "two sums from one model can reveal an update, and compression can make two models equal",
    ),
    Requirement(_HALVED, {"course.privacy": only("plain")}, "hidden updates are sent as integers"),
    Requirement({"privacy.mode": only("cdp")}, {"model.wire": only("float32")}, "rounding would undo the clipping"),
    # Tensors that stay where they are
    Requirement(
        {"course.private": SET, **_GOSSIP},
        {"algorithm.splits": SET},
        "its nodes give more than models to neighbours",
    ),
    # Personal models in gossip
    Requirement(
        {"course.personal": only("ditto")},
        {"course.order": only("adapt"), "course.private": UNSET},
        "the personal model is pulled towards a whole model that was mixed after training",
    ),
    *(
        Requirement({**personal, **_GOSSIP}, {"privacy": UNSET}, "the final model would be trained without noise")
        for personal in ({"course.personal": only("ditto")}, {"course.finetune_epochs": SET})
    ),
    Requirement(
        {**_ENDLESS, **_GOSSIP},
        {"course.personal": only("none"), "course.finetune_epochs": UNSET},
        "a node gets its personal model after the last round, and there is none",
    ),
    # Seats with data or models of their own
    Requirement(
        {VARIED: SET},
        {"topology.open": UNSET, "course.endless": UNSET},
        "these tables are for fixed seats whose data are read once",
    ),
    Requirement(
        {VARIED: SET},
        {"attack": UNSET, "compress": UNSET, "privacy": UNSET, "course.coordinator": only("fixed")},
        "this setting needs one model for all seats",
    ),
    Requirement({VARIED: SET}, {"metrics.pooled": UNSET}, "it would add up the metrics of different tasks"),
    Requirement(
        {"data.public": SET},
        {OWN_DATA: UNSET},
        "all seats must take the same examples and classes",
        unless={"algorithm.mixes_tasks": SET},
    ),
    Requirement(
        {OWN_DATA: SET},
        {"data.public": Values(lambda public: isinstance(public, str), "a file")},
        "a share would be of other data at each seat",
    ),
    Requirement(
        {"data.public": SET}, {"algorithm.party_model": UNSET, "algorithm.of_tables": UNSET}, "it would not use them"
    ),
    Requirement({"algorithm.of_tables": SET}, {VARIED: UNSET}, "it adds up the same columns of all sites"),
    # Settings of one host
    Requirement(_HOSTS_SET, {"nodes": UNSET}, "the hosts' own settings take the place of these tables"),
    Requirement(_HOSTS_SET, {"topology.open": UNSET}, "the hub records these settings for a fixed set of seats"),
    Requirement(_HOSTS_SET, {"privacy.unit": only("node")}, "its noise is planned for the steps of [train]"),
    # Augmentation
    *(
        Requirement(
            {option: SET},
            {"partition.concepts": only(1), "attack.name": other_than("label-flip", "another attack")},
            "the labels are read anew for every batch",
        )
        for option in ("data.live", "data.collate")
    ),
    Requirement({"data.augment": SET}, {"train.function": UNSET}, "your function makes its batches itself"),
    Requirement(
        {"data.augment": SET}, {"algorithm.party_model": UNSET, "algorithm.of_tables": UNSET}, "it has no batches"
    ),
    Requirement(
        {"data.task": only("contrastive")},
        {"metrics.pooled": UNSET},
        "these metrics are of predictions, and the model gives features",
    ),
    # Columns of the same rows
    Requirement({"partition.scheme": only("columns")}, {"algorithm.party_model": SET}, "it needs whole rows"),
    Requirement(
        {"algorithm.party_model": SET}, {"partition.scheme": only("columns")}, "every party holds other columns"
    ),
    Requirement({"course.column_epsilon": SET}, {"course.select": UNSET}, "the selection uses columns without noise"),
    Requirement(
        {"data.transform": SET}, {"algorithm.party_model": SET}, "sites with the same columns would fit it differently"
    ),
    Requirement(
        {"algorithm.party_model": SET},
        {
            "train": UNSET,
            "nodes": UNSET,
            "model": UNSET,
            "attack": UNSET,
            "metrics.clients": UNSET,
            "metrics.groups": UNSET,
        },
        "it has a model and a training of its own, which [course] describes",
    ),
    Requirement({"partition.scheme": only("columns")}, _DEALING, "rows are not dealt, as all parties have the same"),
    Requirement(
        {"algorithm.party_model": UNSET, "algorithm.of_tables": UNSET},
        {"data.label": SET},
        "the column to predict must be named",
    ),
    # Sums over whole tables
    Requirement(
        {"algorithm.of_tables": SET},
        {
            "attack": UNSET,
            "data.subsample": only(1),
            "partition.scheme": only("iid", "dirichlet", "classes", "lognormal", "power", "natural", "own"),
            "partition.shift": only("none"),
            "partition.concepts": only(1),
        },
        "it adds up each row of the sites' tables once, as it is",
    ),
    Requirement(
        {"algorithm.of_tables": SET},
        {"topology.file": UNSET, CHECKPOINTS: UNSET},
        "it runs in one go, in a star or among all peers",
    ),
    Requirement(
        _NOISY_SUMS,
        {
            "privacy.unit": only("example"),
            "privacy.epsilon": SET,
            "privacy.clip": only(1.0),
            "privacy.participations": UNSET,
        },
        "the method bounds what each row or person adds, and divides epsilon among its sums",
    ),
    Requirement(
        {"privacy.mode": only("ddp"), "algorithm.of_tables": SET},
        {"course.privacy": only("masked")},
        "a site's share of the noise is too little by itself, whereas 'ldp' adds all of it",
    ),
    Requirement(
        _NOISY_SUMS,
        {"course.sites": UNSET, "course.site_intercepts": UNSET, "course.by_site": UNSET},
        "the noise is planned for totals of all sites",
    ),
    Requirement(_NOISY_SUMS, {"course.censored": UNSET}, "the noise is planned for one kind of event"),
    Requirement(
        _NOISY_SUMS,
        {"course.patience": UNSET, "course.row_share": only(1), "course.column_share": only(1)},
        "private trees draw their splits, and their number is fixed in advance",
        unless={"algorithm.privacy": UNSET},
    ),
)
"""All requirements but those of single algorithms."""
