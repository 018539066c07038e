"""Keeps the import paths and spellings of earlier releases working. Each use gives a DeprecationWarning.

When you move or rename a module or a public name, add a line to `MOVED`, and leave nothing at the old place.
`python -m tests.releases.test_moved` prints the lines that are missing.
"""

from __future__ import annotations

import importlib
import warnings
from collections.abc import Callable, Sequence
from functools import cache, partial, wraps
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, ModuleType
from typing import Any, TypeVar, cast

__all__ = ["MOVED", "MovedFinder", "formerly", "moves", "new_place"]

ClassT = TypeVar("ClassT", bound=type[Any])

MOVED = {
    # Modules
    "algorithms.tables": "tables.methods",
    "algorithms.tables.noisy": "tables.methods.noisy",
    "algorithms.tables.noisy.{clusters,measuring,public,regression,statistics,survey}": "tables.methods.noisy.*",
    "algorithms.tables.noisy.{survival,trees}": "tables.methods.noisy.*",
    "algorithms.tables.{boost,by_site,codings,cox,forest,functions,glm,kaplan_meier,kmeans}": "tables.methods.*",
    "algorithms.tables.{outcomes,preparing,publishing,questions,rare_cells,records,regressing}": "tables.methods.*",
    "algorithms.tables.{screening,statistics,support,totals,tree_levels,tree_sites}": "tables.methods.*",
    "algorithms.vertical": "tables.vertical.methods",
    "algorithms.vertical.{boosting,forest,logistic,statistics}": "tables.vertical.methods.*",
    "app.audit.command": "app.commands.audit",
    "app.cli": "app.commands.main",
    "app.commands.remove": "app.commands.invite",
    "app.commands.serve": "studies.serve_command",
    "app.computes": "app.course.compute_options",
    "app.course.user_code": "app.course.references",
    "app.course.{bare,fedgcn,graph_data,new_rows,own_data,preparation}": "app.course.building.*",
    "app.course.{public_data,seat_data,site_tables,variants}": "app.course.building.*",
    "app.divergence": "app.runs.divergence",
    "app.exits": "app.terminal.exit_codes",
    "app.host.added_settings": "app.course.identity",
    "app.host.agreement": "app.runs.agreement",
    "app.host.inquiry": "app.host.joining.description",
    "app.host.inviting": "app.host.service.network_access",
    "app.host.preset": "app.host.options",
    "app.host.service.invitation": "node.invitation",
    "app.host.twins": "host.duplicate_identity",
    "app.host.vetting": "app.host.joining.policy_check",
    "app.host.{array_client,client_thread,keyword_options,training_loop}": "app.client.*",
    "app.host.{contact,folder_identities,invitation,logs,supervisor}": "app.host.service.*",
    "app.host.{interruption,isolation_timeout}": "host.*",
    "app.host.{link_options,own_port,version_info}": "host.*",
    "app.host.service.{access_files,discovery,duplicate_identity,interruption}": "host.*",
    "app.host.service.{isolation_timeout,link_options,rendezvous,version_info}": "host.*",
    "node.access.{invitation,statements}": "node.*",
    "app.live.token_file": "host.token_file",
    "app.status.{page,progress,prometheus,routes,status}": "host.status.*",
    "app.status.token_file": "host.token_file",
    "app.host.{monitor,progress,prometheus}": "app.status.*",
    "app.host.{offers,resume}": "app.host.joining.*",
    "app.identity_options": "host.link_options",
    "app.inference.user_models": "app.inference.predictor",
    "app.lines": "journal.json_lines",
    "app.live.members": "app.status.peers",
    "app.live.readers": "app.policy.readers",
    "app.live.words": "app.terminal.words",
    "app.live.{budget,curve,disks,facts,of_setup,page,routes}": "app.status.*",
    "app.live.{sent,sentences,simulated,status,stored,stored_runs,troubles}": "app.status.*",
    "app.metrics": "app.status.prometheus",
    "app.node_options": "app.host.options",
    "app.results": "app.runs.summaries",
    "app.results.compare": "app.runs.summaries",
    "app.results.json_lines": "journal.json_lines",
    "app.results.model_inputs": "app.course.model_inputs",
    "app.results.savings": "app.simulation.report",
    "app.client.launched": "host.launched",
    "app.runs.tracker_processes": "host.tracker_processes",
    "app.results.trackers": "app.runs.tracker_export",
    "app.results.tracking": "host.tracker_processes",
    "app.results.{comparison,html_page,svg_charts}": "app.status.*",
    "app.results.{kept_models,run_folder}": "app.runs.*",
    "app.runs.{drawings,layout}": "learn.columns.*",
    "app.savings": "app.simulation.report",
    "app.simulate": "app.simulation.run",
    "app.simulate_command": "app.commands.simulate",
    "app.site": "app.policy",
    "app.site.{disclosures,exposure,policy_file,readers,rules,search,strangers,terms,terms_page}": "app.policy.*",
    "app.topologies": "app.script_courses",
    "app.topologies.{adder,call_member,call_sum,coordinator,course,entry,exits,final_weights}": "app.script_courses.*",
    "app.topologies.{first_weights,loop,mean_watch,means,meeting,messages,model_desk,options}": "app.script_courses.*",
    "app.topologies.{optimizer_hooks,own_report,program,record,referee,repeats,results,seat}": "app.script_courses.*",
    "app.topologies.{server_runs,simulated,sum_messages,trainings,updates,vector,whereabouts}": "app.script_courses.*",
    "app.studies": "studies",
    "app.studies.jobs": "studies.jobs.jobs",
    "app.studies.service": "studies.service.service",
    "app.studies.training": "studies.training",
    "app.studies.training.{plan,process_group,published,slots}": "studies.training.*",
    "app.studies.{approval_page,commands,control,exchange,federation,review,row_record,runner,serve}": "studies.*",
    "app.studies.{served_data,site_file,store,study,submission,table_jobs,training_child}": "studies.*",
    "app.studies.{training_jobs,training_links}": "studies.*",
    "app.trial": "app.simulation.fault_trial",
    "app.tune_space": "app.tuning.options",
    "app.{build,catalogue,config}": "app.course.*",
    "app.{checkpoint,notebook,profile}": "app.simulation.*",
    "app.{compute_options,new_rows,options,own_data,permission,privacy_budgets,references,seat_data}": "app.course.*",
    "app.{console,exit_codes}": "app.terminal.*",
    "app.{contact,logs}": "app.host.service.*",
    "app.{fuzz,keys,preview,tune,tune_options}": "app.commands.*",
    "app.{joint_model,new_examples,predictions,trained_model,user_models}": "app.inference.*",
    "app.{modules,sends}": "app.message_flow.*",
    "app.{monitor,progress}": "app.status.*",
    "attacks.tables": "tables.attacks",
    "attacks.tables.{guesses,totals,trees}": "tables.attacks.*",
    "council.council": "consensus.driver",
    "council.{consensus,election,voting}": "consensus.consensus",
    "courses.additive": "rounds.secure.shares_server",
    "courses.additive_trainer": "rounds.secure.shares_client",
    "courses.coded": "rounds.server.wrappers.compressed",
    "courses.course": "rounds.algorithm",
    "courses.decor": "rounds.gossip.noisy",
    "courses.diagnosis": "rounds.update_similarity",
    "courses.dpsgd": "rounds.gossip.synchronous",
    "courses.elected": "rounds.election.candidate",
    "courses.equivocation": "rounds.gossip.equivocation",
    "courses.fedavg": "rounds.server.server",
    "courses.finetune": "rounds.server.wrappers.finetuned",
    "courses.goal": "rounds.stopping",
    "courses.gossiplearning": "algorithms.gossip.gossip_learning",
    "courses.messages": "rounds.messages",
    "courses.noised": "rounds.server.wrappers.noisy",
    "courses.outbox": "rounds.server.client",
    "courses.robust_gossip": "rounds.gossip.robust",
    "courses.secagg": "rounds.secure.session",
    "courses.secagg_clients": "rounds.secure.masked_server",
    "courses.secagg_spec": "rounds.secure_settings",
    "courses.secagg_trainer": "rounds.secure.masked_client",
    "courses.summing": "rounds.assembly.summing",
    "courses.trainer": "rounds.server.client",
    "courses.{adpsgd,choco,d2,deepsqueeze,dfedavgm,epidemic,gossip_diloco,gradtrack}": "algorithms.gossip.*",
    "courses.{apfl,baselines,ditto,fedbabu,fedem,fedproto,fedrep,ifca,perfedavg,pfedme}": "algorithms.personal.*",
    "courses.{batchwise,durable,learner,seeds,staleness}": "rounds.*",
    "courses.{diloco,entropysgd,fedbuff,feddyn,fedex,fednova}": "algorithms.server.*",
    "courses.{fedopt,fedprox,fedswa,hierarchical,qfedavg,scaffold}": "algorithms.server.*",
    "courses.{jwins,pens,plexus,powergossip,pushsum,qgm,relaysgd,swift,teleportation}": "algorithms.gossip.*",
    "courses.{round_rules,settings}": "rounds.server.*",
    "data.bookings": "data.generated.bookings",
    "data.columns": "data.tables.vertical",
    "data.doubts": "data.tables.warnings",
    "data.from_tables": "data.tables.frames",
    "data.graphs.geometric": "data.arrays.graph_objects",
    "data.grids": "data.tables.cells",
    "data.kind": "data.schema",
    "data.likeness": "data.expected_schema",
    "data.texts": "data.text.speeches",
    "data.{cifar,leaf,pickled,planetoid}": "data.published.*",
    "data.{conversations,instructions,plain_text,records}": "data.text.*",
    "data.{edges,linked}": "data.graphs.*",
    "data.{from_arrays,images,saved,streams}": "data.arrays.*",
    "data.{generated.sample_table,published.penguins,sample_table}": "app.commands.sample",
    "data.{numerals,ratings}": "data.tables.*",
    "data.{own_partition,skew}": "data.splitting.*",
    "doctor.{advice,doctor,examination,finding,reach}": "app.host.doctor.*",
    "group.agreement.{actions,chain_transfer,consensus,driver,ending,events,founder_vote}": "consensus.*",
    "group.agreement.{founding,held_sums,host_list,member_view,messages,objections,phases}": "consensus.*",
    "group.agreement.{progress,quorums,readmission,recipe_checks,replica,seating,settings}": "consensus.*",
    "group.agreement.{snapshots,spread_sums,spread_votes,turnout,voter,voter_chain,witnesses}": "consensus.*",
    "group.loop_settings": "group.loop.settings",
    "group.notices": "group.status.notices",
    "group.rank_{entry,rounds,trees,voice}": "group.ranks.*",
    "group.{admission,dialling,own_node,quiet_log,runs,site,site_rules}": "group.member.*",
    "group.{entry,last_loop,models,overlap,program,rounds}": "group.loop.*",
    "group.{actions,chain_transfer,consensus,driver,ending,events,founder_vote,founding}": "consensus.*",
    "group.{call,call_wait,caller,commits,results,step_maker,step_messages,steps}": "group.calls.*",
    "group.{host_list,messages,objections,phases,progress,quorums,readmission,replica}": "consensus.*",
    "group.{held_sums,seating,settings,spread_sums,spread_votes,voter,voter_chain}": "consensus.*",
    "learn.activations": "learn.training.batched_activations",
    "learn.blocks": "learn.columns.block_logistic",
    "learn.columns.described": "learn.columns.summary.described",
    "learn.columns.description": "tables.summary.description",
    "learn.columns.regression": "tables.regression",
    "learn.columns.regression.families": "learn.columns.regression.estimates",
    "learn.columns.regression.{estimates,interactions,meta_analysis,newton,partial_likelihood}": "tables.regression.*",
    "learn.columns.regression.{risk_sets,survival,tails,time_grid}": "tables.regression.*",
    "learn.columns.relevance": "tables.vertical.relevance",
    "learn.columns.results": "tables.results.method_result",
    "learn.columns.site_table": "data.site_table",
    "learn.columns.summary": "tables.summary",
    "learn.columns.summary.{described,table_one}": "tables.summary.*",
    "learn.columns.{binned_rows,clusters,tree_model,xgboost_file}": "tables.models.*",
    "learn.columns.{design,distribution,follow_up,measuring,persons,portable,products,small_cells}": "tables.columns.*",
    "learn.columns.{drawings,layout,shown}": "tables.results.*",
    "learn.compression.wavelet": "algorithms.gossip.jwins",
    "learn.evaluation.ranking": "learn.evaluation.metrics",
    "learn.evaluation.repeats": "data.splitting.equal_rows",
    "learn.lookup": "learn.import_path",
    "learn.mixture": "algorithms.personal.fedem",
    "learn.models.{mixture,start}": "learn.*",
    "learn.nodes": "learn.training.per_seat",
    "learn.objective": "learn.training.batched_loss",
    "learn.own": "learn.training.user_function",
    "learn.pieces": "learn.subset",
    "learn.pretrained": "learn.models.pretrained",
    "learn.sharpness": "learn.training.optimizers",
    "learn.spread": "learn.evaluation.fairness",
    "learn.tiers": "learn.training.backends",
    "learn.training.sam": "learn.training.optimizers",
    "learn.training.{gradients,seeded,uncompiled_mode}": "learn.*",
    "learn.transform": "learn.compression.pipeline",
    "learn.trees": "learn.columns.boosted_trees",
    "learn.uncompiled_mode": "learn.module_state",
    "learn.{batched,batches,flops,functional,fused,optimizers,train}": "learn.training.*",
    "learn.{entropy,quantize,sparsify,wavelet}": "learn.compression.*",
    "learn.{evaluate,ranking}": "learn.evaluation.*",
    "link.agenda": "link.memory.agenda",
    "link.handshaking": "link.encrypted.handshake",
    "link.hearsay": "link.tcp.peer_addresses",
    "link.memory_agenda": "link.memory.agenda",
    "link.memory_blocks": "link.memory.blocks",
    "link.memory_delays": "link.memory.delays",
    "link.memory_link": "link.memory.link",
    "link.memory_names": "link.memory.names",
    "link.memory_secrets": "link.memory.secrets",
    "link.ram": "capacity",
    "link.visitors": "link.web.request_checks",
    "link.{admission,endpoints,interfaces}": "link.tcp.*",
    "link.{asgi,binary,pages,proxy,punching,shutdown,tls,upgrade,websocket}": "link.web.*",
    "link.{channel,transfers}": "link.encrypted.*",
    "node.carriage": "node.forwarding",
    "node.meeting": "node.waiting",
    "node.probing": "node.diagnostics.probe",
    "node.quarantine": "node.peer",
    "node.{records,statements,invitation,security}": "node.credentials.*",
    "node.{deadlines,pace,polling,relinking,stragglers}": "node.waits.*",
    "node.{handling,home,quota,statistics,streams,turns}": "node.flow.*",
    "privacy.floors": "privacy.minimums",
    "privacy.protocols.{additive,enlisting,exact,exposure,neighbourhood}": "sums.protocols.*",
    "privacy.protocols.{secagg_client,secagg_masks,secagg_server,threshold_shares,unanimous}": "sums.protocols.*",
    "privacy.{additive,exposure,neighbourhood,secagg_client}": "privacy.protocols.*",
    "privacy.{clipping,distributed,tree}": "learn.noise.*",
    "privacy.{encoding,minimums,secagg,sum_record,thresholds}": "sums.*",
    "privacy.{secagg_masks,secagg_server,threshold_shares,unanimous}": "privacy.protocols.*",
    "rounds.election.candidate": "rounds.election.training_peer",
    "rounds.election.council": "consensus.driver",
    "rounds.election.elected": "rounds.election.term_leader",
    "rounds.election.slicer": "sums.sliced.slicer",
    "rounds.election.{consensus,election,voting}": "consensus.consensus",
    "rounds.election.{ending,events,messages,replica}": "consensus.*",
    "rounds.offload": "offload",
    "rounds.secure.settings": "rounds.secure_settings",
    "rounds.server.duties": "rounds.server.allowed_requests",
    "rounds.server.messages": "rounds.messages",
    "rounds.server.{assemble,summing}": "rounds.assembly.*",
    "rounds.streaming.witnesses": "rounds.streaming.exchange",
    "rounds.sums": "tables.sums",
    "rounds.sums.neighbours": "rounds.neighbour_sums",
    "rounds.sums.{adder,contributor,messages}": "sums.exact.*",
    "rounds.sums.{engine,events,method,noisy}": "tables.sums.*",
    "rounds.vertical": "tables.vertical",
    "rounds.vertical.{cipher_work,column_noise,columns,comparison,grove,labels,matching,parties}": "tables.vertical.*",
    "rounds.vertical.{prediction,sealed_sums,settings,share_tables,survey,tree_active}": "tables.vertical.*",
    "rounds.vertical.{tree_passive,tree_settings}": "tables.vertical.*",
    "sim.{checkers,history,invariants,nemesis,tracer}": "sim.faults.*",
    "studies.{job_limits,objections,runner,same_question,standing_aside,store}": "studies.jobs.*",
    "studies.{control,exchange,federation,proposing,site_file,submission}": "studies.sites.*",
    "studies.{dictionary_file,erasure,frozen_table,job_reading,row_changes,row_record,served_data}": "studies.rows.*",
    "studies.span_record": "studies.rows.span_record",
    "studies.{coverage,design_holds,design_review,review,site_sets,site_studies,study_terms}": "studies.consent.*",
    "studies.{design_gate,lone_categories,table_jobs,training_child,training_jobs,training_links}": "studies.runners.*",
    "studies.{approval_page,job_flow,job_views,serve}": "studies.service.*",
    "tuning.{halving,space,tpe}": "app.tuning.*",
    # Names
    "app.build:{Setup,prepare}": ":*",
    "app.catalogue:ALGORITHMS": ":ALGORITHMS",
    "app.config:{Config,TopologySpec,from_mapping,load_config}": ":*",
    "app.course.build:scaling_figures": "app.course.building.model_notes:scaling_entries",
    "app.course.build:training_notes": "app.course.building.model_notes:training_notes",
    "app.course.build:{attack_notes,compression_notes,data_notes}": "app.course.building.notes:*",
    "app.course.build:{privacy_notes,topology_notes}": "app.course.building.notes:*",
    "app.course.catalogue:COURSES": ":ALGORITHMS",
    "app.host.inquiry:Inquiry": "app.host.joining.description:DraftServer",
    "app.host.service.rendezvous:{CONTACTS,Contacts,FindContacts,relay_transport}": "node.access.contacts:*",
    "app.host.vetting:Vetting": "app.host.joining.policy_check:PolicyCheck",
    "app.inference.offsite:emulator_command": "app.commands.emulator:emulator_command",
    "app.simulation.api:{Sweep,sweep}": "app.tuning.sweep:*",
    "app.simulation:simulate": ":simulate",
    "app.policy.policy_file:{POLICY,policy_of,read_policy}": "privacy.policy_reader:*",
    "app.status.sent:kind_of": "journal.sent:kind_of",
    "courses.course:Course": "algorithms:Algorithm",
    "courses.course:Place": "algorithms:SeatContext",
    "courses.dpsgd:DPSGD": "algorithms.gossip.dpsgd:DPSGD",
    "courses.dpsgd:{DpsgdSettings,MixingSettings}": "rounds.gossip.settings:*",
    "courses.dpsgd:{connected,mixing,symmetric}": "rounds.gossip.assemble:*",
    "app.studies.control:STATE": "app.course.run_files:SITE_STATE",
    "courses.fedavg:FEDAVG": "algorithms.server.fedavg:FEDAVG",
    "courses.fedavg:Trainer": "rounds.server.client:Trainer",
    "courses.fedavg:check_robust": "rounds.assembly.assemble:check_robust",
    "courses.fedavg:{FedAvgSettings,starred}": "algorithms:*",
    "courses.secagg:Given": "rounds.secure.session:SessionInput",
    "courses.secagg:{Confirm,Confirmation,Enlist,Keys,Mask}": "rounds.secure.messages:*",
    "courses.secagg:{Masked,Reveal,Seeds,Share,Shares}": "rounds.secure.messages:*",
    "data.expression_syntax:checked_tokens": "data.grammar:checked_tokens",
    "data.likeness:Likeness": "data.expected_schema:ExpectedSchema",
    "data.schema:DataKind": "data.schema:DataSchema",
    "data.tables.features:MISSING": "data.tables.guessing:MISSING",
    "data.tables.features:column_names": "data.tables.cells:column_names",
    "data.tables:column_names": "data.tables.cells:column_names",
    "data.tables:{Column,Table,read_columns,read_csv,read_texts,repeated}": "data.tables.features:*",
    "group.member.member:become_member": "group.member.entering:become_member",
    "link.memory:{GOODBYE_SECONDS,Agenda,MemoryLink,MemoryListener,MemoryNetwork}": "link.memory.network:*",
    "link.memory:MemoryTransport": "link.memory.network:MemoryTransport",
    "link.websocket:WebSocketTransport": ":WebSocketTransport",
    "node.waits:{Change,Waits}": "node.waiting:*",
    "privacy.encoding:Encoding": "privacy.fixed_grid:Encoding",
    "privacy.floors:Floors": "privacy.minimums:SiteMinimums",
    "algorithms.server.fedopt:{Memory,adagrad,adam,momentum_sgd,yogi}": "rounds.server.wrappers.optimized:*",
    "rounds.gossip.assemble:mixing": "algorithms:gossip_algorithm",
    "rounds.private_training:StepsUsed": "privacy.account:PlanUsed",
    "rounds.secure.masked_server:MetricsMissing": "rounds.secure.scores_server:*",
    "rounds.secure.masked_server:Play": "rounds.secure.masked_server:SessionState",
    "rounds.secure.masked_server:SessionState": "sums.masked.leader:SumSession",
    "rounds.secure.messages:{Confirm,Confirmation,Mask,Masked,Reveal,Seeds,Share,Shares}": "sums.masked.messages:*",
    "rounds.secure.session:AggregationLeft": "sums.masked.member:AggregationLeft",
    "rounds.secure.session:Secrecy": "rounds.secure.session:SecAggContext",
    "rounds.server.assemble:starred": "algorithms:starred",
    "rounds.server.clients:LATE": "rounds.server.client_stages:LATE",
    "rounds.server.clients:unseen_seats": "rounds.server.client_roster:unseen_seats",
    "rounds.server.clients:group_numbers": "rounds.server.cohorts:group_numbers",
    "rounds.server.duties:Duties": "rounds.server.allowed_requests:AllowedRequests",
    "rounds.sums.contributor:SumDesk": "rounds.sums.contributor:SumRouter",
    "rounds.sums.method:Told": "rounds.sums.method:UnmaskedAnswer",
    "studies.consent:{LEFT_OUT_TERMS,OWN_TOTALS,SiteConsent,allows_lone_categories}": "studies.consent.consent:*",
    "studies.jobs:{EXPIRES_SECONDS,FINAL,MAX_PURPOSE,DataOffer,JobState,JobView,LeftOut}": "studies.jobs.jobs:*",
    "studies.jobs:{LoggedQuestion,PublishedData,SignedText,SiteDecision,SiteView,StudyDecision}": "studies.jobs.jobs:*",
    "studies.jobs:{StudyJob,StudyProposal,StudyView,local_time,question_of}": "studies.jobs.jobs:*",
    "studies.service:SiteService": "studies.service.service:SiteService",
    "sums.protocols.cover": "sums.cover",
    "sums.protocols.exact:MIN_MASKED": "sums.thresholds:FEWEST_MASKED",
}
"""The new path of each old one, as `module` or `module:name`. Paths begin below p2pfl, so `:Setup` is `p2pfl.Setup`.

`*` stands for each of the words in braces. A new path may have moved again, and so have a line of its own.
"""


@cache
def moves() -> dict[str, str]:
    """`MOVED` with whole paths, and one entry for each word in braces."""
    found = {}
    for old, new in MOVED.items():
        start, _, words = old.removesuffix("}").partition("{")
        for word in words.split(","):
            found[f"p2pfl.{start}{word}"] = f"p2pfl.{new}".replace("*", word).replace(".:", ":")
    return found


def new_place(module: str, name: str = "") -> tuple[str, str]:
    """Today's module and name for those of an earlier release. It imports nothing."""
    while new := moves().get(f"{module}:{name}") or moves().get(module):
        module, _, renamed = new.partition(":")
        name = renamed or name
    return module, name


@cache
def _old_modules() -> set[str]:
    return {old.partition(":")[0] for old in moves()}


@cache
def _old_packages() -> set[str]:
    return {module.rpartition(".")[0] for module in _old_modules()}


def _moved_attribute(module: str, name: str) -> Any:
    """The `__getattr__` of a module that has moved, or that names have left."""
    new_module, new_name = new_place(module, name)
    if name == "__all__" and new_module != module:  # for `from module import *`
        return importlib.import_module(new_module).__all__
    if name.startswith("_") or (new_module, new_name) == (module, name):
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(new_module), new_name)
    warnings.warn(f"{module}.{name} has moved to {new_module}.{new_name}", DeprecationWarning, stacklevel=2)
    return value


class _Loader:
    """Creates a module that looks up missing names in `MOVED`. `source` loads its code; None: it has none."""

    def __init__(self, source: Any) -> None:
        self._source = source

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        if self._source:
            spec.loader = self._source  # tools that read a module's files ask its loader
        module = ModuleType(spec.name)
        vars(module)["__getattr__"] = partial(_moved_attribute, spec.name)
        return module

    def exec_module(self, module: ModuleType) -> None:
        if self._source:
            self._source.exec_module(module)

    def get_code(self, module: str) -> CodeType:
        """The code that `python -m` runs."""
        if self._source:
            return cast("CodeType", self._source.get_code(module))
        new, _ = new_place(module)
        warning = f"import warnings; warnings.warn('{module} has moved to {new}', DeprecationWarning)"
        return compile(f"{warning}; import runpy; runpy.run_module('{new}', None, '__main__', True)", module, "exec")


class MovedFinder:
    """The entry of `sys.meta_path` for the old modules in `MOVED`. It leaves all other imports alone."""

    @staticmethod
    def find_spec(module: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not module.startswith("p2pfl.") or (module not in _old_modules() and module not in _old_packages()):
            return None
        spec = PathFinder.find_spec(module, path)
        if spec is None or spec.origin is None:  # it has vanished, though an upgrade may leave an empty folder
            spec = ModuleSpec(module, None, is_package=module in _old_packages())
        elif module not in _old_modules():
            return None
        spec.loader = cast("Any", _Loader(spec.loader))
        return spec


def formerly(**names: str) -> Callable[[ClassT], ClassT]:
    """Decorate a dataclass: each `old="new"` still works as an attribute and as a keyword, with a warning."""

    def decorate(cls: ClassT) -> ClassT:
        init = cls.__init__

        def current(name: str) -> str:
            warnings.warn(f"{cls.__name__}.{name} is now {names[name]}", DeprecationWarning, stacklevel=3)
            return names[name]

        def read(name: str, self: object) -> object:
            return getattr(self, current(name))

        @wraps(init)
        def initialise(self: object, *args: object, **keywords: object) -> None:
            for old in names.keys() & keywords.keys():
                keywords[current(old)] = keywords.pop(old)
            init(self, *args, **keywords)

        for old in names:
            setattr(cls, old, property(partial(read, old)))
        if cls.__dataclass_fields__.keys() & names.values():
            cls.__init__ = initialise
        return cls

    return decorate
