"""Leaves out the settings that are newer than release 0.5.0 while they have their default.

So a new field of a settings class changes no hash, and an older host can read every course that does not use it. Only
the class knows its defaults, so this happens where a `Config` becomes tables. A site that hashes a peer's tables then
needs neither the class nor a list of new settings.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import MISSING, Field, fields, is_dataclass
from functools import cache
from typing import Any

__all__ = ["without_unused"]


def without_unused(table: Mapping[str, Any], settings: Any) -> dict[str, Any]:
    """`table` without the newer settings that have their default. `settings`: the dataclass that it was made from."""
    newer = _newer_defaults(type(settings))  # type: ignore[arg-type]  # a class has a hash
    kept = {}
    for name, plain in table.items():
        value = getattr(settings, name)
        if name not in newer or value != newer[name]:
            kept[name] = without_unused(plain, value) if isinstance(plain, dict) and is_dataclass(value) else plain
    return kept


@cache
def _newer_defaults(kind: type) -> dict[str, Any]:
    """The defaults of the fields that p2pfl has declared since 0.5.0. A field that a user declares is never newer."""
    ours = [base for base in kind.__mro__ if base.__module__.startswith("p2pfl.") and is_dataclass(base)]
    # A new algorithm is sent with its name, which its class declares.
    released = {"name"}.union(*(_released_fields().get(base.__name__, ()) for base in ours))
    declared = {each for base in ours for each in fields(base)}
    return {each.name: _default(each) for each in fields(kind) if each in declared and each.name not in released}


def _default(field: Field[Any]) -> Any:
    return field.default if field.default_factory is MISSING else field.default_factory()


@cache
def _released_fields() -> dict[str, list[str]]:
    entries = (entry.partition(":") for entry in _RELEASED.split(";"))
    return {owner.strip(): names.split() for owner, _, names in entries if names}


# The fields that each class of 0.5.0 adds to its bases. They are always sent and hashed, except as `ADDED` says.
# This is history: a new field does not belong here.
_RELEASED = """
AdpsgdSettings: name patience_seconds;
ApflSettings: alpha adapt;
ArmSettings: over;
AsyncSettings: concurrency discount discount_a discount_b staleness_tolerance;
AtcSettings: assign_rounds clusters nearest contrast;
AttackSpec: name seats strength knowledge target share lies trigger examples radius every only_round;
AvailabilitySpec: online_seconds offline_seconds day_swing start_hour trace replaced split;
BoostSettings: lr l2 min_child_weight loss patience;
ChocoSettings: name gamma restart_every;
CompressSpec: up down;
Config: course seed topology data partition model train nodes metrics compress privacy attack network devices
    availability;
CoxSettings: baseline step weight strata entry errors ph_test;
D2Settings: name lazy restart_every;
DataSpec: source test_share subsample min_group label group drop text tokenizer task labels categories missing
    missing_values names decimal standardise negatives window image_size colour hops dates prepare ranges files augment
    live collate temperature train_per_class smiles targets public time person transform timeline test_from calendar
    former_split former_visits where derive use;
DeepSqueezeSettings: name gamma;
DefendedSettings: robust;
DeviceSpec: examples_per_second spread measured stragglers straggler_factor coordinator_examples_per_second;
DfedavgmSettings: name momentum;
DilocoSettings: carry;
DistillingSettings: distil_epochs distil_lr;
DittoSettings: pull personal_epochs;
DownSpec: select fraction rank values bits bucket entropy;
DpsgdSettings: name order missing signed diagnose privacy personal pull personal_epochs secagg robust;
EntropySgdSettings: pull growth noise alpha;
EpidemicSettings: name fanout wait_seconds enough;
FedAsyncSettings: mixing;
FedAvgMSettings: private;
FedAvgSettings: name rounds endless round_seconds fraction sampler favour candidates groups ask over_selection quorum
    deadline_seconds deadline grace_seconds rejoin_seconds exclude_after most_examples weights coordinator server_trains
    hosts_may_set min_clients evaluate evaluate_every unseen finetune_epochs finetune_lr finetune_reset patience
    target_accuracy target keep best_by best_is diagnose privacy server_optimizer server_lr server_schedule
    server_schedule_rounds server_schedule_factor server_momentum server_nesterov server_beta2 server_tau secagg robust;
FedBuffSettings: goal time_seconds broadcast;
FedDynSettings: alpha;
FedEmSettings: components;
FedExSettings: around arms personal;
FedGcSettings: contrast projections negatives;
FedOptSettings: tau;
FedPerSettings: layers;
FedProtoSettings: pull predict;
FedProxSettings: mu stragglers;
FedRepSettings: head_epochs;
FedSageSettings: generator_rounds generator_steps generator_lr hidden hide neighbours;
FedSwaSettings: swa_start swa_every;
FlitSettings: focus vat against_received;
FtsSettings: alone;
GcflSettings: split_after settled apart window;
GlmSettings: family weight offset errors site_intercepts;
GossipDilocoSettings: name outer_lr outer_momentum carry fragments retain gain history robust;
GossipLearningSettings: name period_seconds account capacity reactivity merge_limit;
GossipSettings: rounds endless round_seconds evaluate_every evaluate evaluators rejoin_seconds finish finish_seconds
    finetune_epochs finetune_lr hosts_may_set;
GradtrackSettings: name restart_every;
HierarchicalSettings: edge_rounds;
HoodSpec: bits clip colluders window packed;
IfcaSettings: clusters;
JwinsSettings: name fractions levels;
KaplanMeierSettings: by censored step weight;
KmeansSettings: clusters starts;
LedSettings: name restart_every;
LogisticSettings: l2 rows_per_column columns_per_score;
MetricsSpec: own clients groups pooled;
MixingSettings: deadline_seconds private patience target_accuracy target keep best_by best_is;
ModelSpec: name hidden parameters loss start wire;
NetworkSpec: latency_ms latency_spread jitter uplink_mbps downlink_mbps bandwidth_spread coordinator_mbps
    loss_every_seconds;
OutcomeSettings: event formula;
OwnExport: names drop missing missing_values decimal dates computed dictionary;
PartialSettings: private;
PartitionSpec: scheme columns edges alpha classes_per_client examples_per_client sigma exponent min_examples holdout
    consistent shift shift_strength concepts drift_rounds overlap drop_edges by;
PensSettings: name selection_rounds candidates best fanout wait_seconds;
PerFedAvgSettings: inner_lr delta;
PFedMeSettings: pull inner_steps outer_lr;
PlexusSettings: name success_fraction;
PowerGossipSettings: name rank;
PrivacySpec: mode clip noise_multiplier epsilon delta epsilon_max participations adjacency mechanism quantile correlated
    colluders deterministic_noise unit;
PushsumSettings: name pace deadline_seconds;
QFedAvgSettings: q;
QgmSettings: name momentum;
RegressionSettings: l2 by_site;
RelaysgdSettings: name;
RobustSpec: rule byzantine before radius groups;
RowBoostSettings: lr l2 min_child_weight loss patience;
SamplingSettings: sample wait_seconds patience_seconds within;
SecAggSpec: bits clip most_loss most_examples adversaries dropouts;
SelectSpec: iv correlation variance;
SiteSpec: own features first categorical apart by_place uses skips_gaps whole_groups;
StatisticsSettings: by sites cuts weight;
SwiftSettings: name discount discount_a discount_b;
TableSettings: name rounds privacy min_rows server_trains rejoin_seconds;
TeleportationSettings: name degree;
TopologySpec: file text family n parameters open least degree managers;
TrainSpec: epochs steps batch_size drop_last lr schedule schedule_rounds schedule_factor momentum weight_decay proximal
    repeat follow clip label_smoothing accumulate sam_rho sam_adaptive function limit_seconds checkpoint_seconds
    within_seconds optimizer optimizer_parameters precision tier warmup_rounds neighbours;
TreeSettings: depth bins row_share column_share holdout;
UpSpec: feedback memory;
VerticalForestSettings: row_share column_share;
VerticalSettings: name rounds rows key_bits insecure_keys rejoin_seconds min_rows label_epsilon short_noise select;
VerticalStatisticsSettings: bins cuts;
VerticalTreeSettings: depth bins send column_epsilon;
"""
