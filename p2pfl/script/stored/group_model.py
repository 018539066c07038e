"""Reads the global model of a stored run, without the run's script and without torch."""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from safetensors import SafetensorError, deserialize

from p2pfl.course.run_files import MODEL
from p2pfl.course.runs.fetched_scripts import fetched_runs, fetched_script
from p2pfl.course.runs.job_facts import run_warnings
from p2pfl.course.runs.run_folder import read_mark
from p2pfl.course.runs.script_folders import course_runs, member_folder, members_in
from p2pfl.course.shape import CourseShape
from p2pfl.errors import ConfigError, JournalError, NoModelYet, require
from p2pfl.host.monitoring.status_file import is_in_group
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.journal.json_lines import object_of
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.peer_protocol.calls.frozen import FrozenHashes
from p2pfl.peer_protocol.calls.lineage import is_replaced
from p2pfl.peer_protocol.calls.results import GroupState, StepResult
from p2pfl.peer_protocol.member.older_models import OlderModel, older_models_in
from p2pfl.peer_protocol.member.stored_runs import StoredGroupRun, stored_runs
from p2pfl.rounds.finish.events import EndedInMinority, is_final
from p2pfl.script.backend.best_file import BestModel, LoopId, best_model_in, best_model_path
from p2pfl.script.backend.stop_record import StopRecord
from p2pfl.script.loop.last_start import endless_loop_in
from p2pfl.script.places.variables import USUAL_FOLDER
from p2pfl.script.stored.course_end import OTHER_HOST, agreed_members, final_arrays, first_layout
from p2pfl.script.stored.last_model import COURSE_STAGE, LAST_MODEL, LastModel, last_model_in
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.vectors import Vector, vector_hash
from p2pfl.text import joined, one_line
from p2pfl.wire.arrays import bytes_of, spec_of
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = ["StoredModel", "refuse_unused", "stored_model"]

_FROZEN = (
    "the model also has frozen parameters, which the run does not store; build it with the same frozen weights as in "
    "the script, and then call load_state_dict with strict=False, before you compile or wrap the model"
)


@dataclass(frozen=True, slots=True)
class StoredModel:
    """The tensors that the members of a run have shared."""

    home: Path
    tensors: Tensors
    description: str
    """Such as "the global model after 12 rounds"."""
    warnings: list[str]
    older: list[OlderModel]
    """The other rounds of its loop that the folder has, without the last one."""
    is_first_weights: bool = False
    """Whether it is a loop's model after no round among peers. That may be the own model of one site."""


def stored_model(path: Path, round: int | None = None, loop: int | None = None) -> StoredModel:
    """The model after so many rounds of a loop; by default the kept one, or else the latest. Loops count from 1.

    Raises ConfigError. While a stop that has followed a mean is open, the default is the latest model before it.
    """
    if fetched := fetched_runs(path):
        require(len(fetched) == 1, f"{path} has several runs; name one of {', '.join(map(str, fetched))}")
        require(round is None and loop is None, f"{path} has only its final model; leave out round and loop")
        return _fetched_model(fetched[0])
    member = member_folder(path)
    if course_runs(member) and not is_in_group(member):
        runs = ", ".join(str(each.parent) for each in course_runs(path))
        require(len(course_runs(path)) <= 1, f"{path} has several runs; name one of {runs}")
        require(loop in (None, 1), f"loop is {loop!r}, but {path} has only loop 1; leave it out")
        return _course_model(_with_final_model(path, member), round)
    run = _only_run(member)
    try:
        state = run.state()
    except JournalError as error:
        return _without_state(run, error, round, loop)
    if not state.has_loops:
        result = _only_tree(run, state)
        require(round is None and loop is None, f"{run.path} has not called group.rounds; leave out round and loop")
        description = "the pytree of start_from" if result.call.is_start else f"the mean of step {result.step}"
        return StoredModel(run.home, _tensors(result, result.content), description, _warnings(run, state, result), [])
    loops = {each.call.position.stage // 2 + 1: each for each in state.loops}
    is_chosen = loop is not None
    stopped = _open_stop(run.home)
    stopped_loop = None if stopped is None else stopped.stop.stage // 2 + 1
    if loop is None:
        loop = stopped_loop if stopped_loop in loops else max(loops)
    require(loop in loops, f"loop is {loop!r}, but {run.path} has only {_numbers('loop', sorted(loops))}; choose one")
    common = loops[loop]
    kept = (model for model in older_models_in(run.home) if model.stage == common.call.position.stage)
    kept = (model for model in kept if not is_replaced(state.lineage, model.stamp))
    older = {model.rounds: model for model in kept if model.rounds < common.rounds}
    is_endless = endless_loop_in(run.home) == loop
    # The first weights of a later loop may be the result of an earlier one.
    stored = [*older, common.rounds]
    stop_warnings: list[str] = []
    if round is None and stopped is not None and loop == stopped_loop:
        stored, stop_warnings = _before_stop(run.path, stopped, stored)
    best = _best_among_peers(run.home, common)
    if best is not None and (round == best.rounds or (round is None and not stop_warnings)):
        round, content = best
        older.pop(round, None)
        description = _kept(best)
    else:
        round = _chosen_round(run.path, round, stored, needs_mean=is_endless and loop == 1)
        content = common.content if round == common.rounds else _older_content(older.pop(round))
        description = f"the global model after {round} round{'s' * (round != 1)}"
    if max(loops) > 1:
        description += f" of loop {loop} of {max(loops)}"
    earlier = {number: _with_best(run.home, loops[number]) for number in sorted(loops) if number < loop}
    tensors, notes = _with_earlier(common, _tensors(common, content), earlier, is_chosen=is_chosen)
    warnings = [] if is_endless else _warnings(run, state, common)
    warnings = [*(stop_warnings or warnings), *notes]
    return StoredModel(run.home, tensors, description, warnings, [*older.values()], is_first_weights=round == 0)


def _best_model(home: Path, loop: LoopId) -> BestModel | None:
    try:
        return best_model_in(home, loop)
    except JournalError as error:
        raise ConfigError(f"{best_model_path(home, loop)} cannot be used: {error}; {OTHER_HOST}") from error


def _best_among_peers(home: Path, common: StepResult) -> BestModel | None:
    assert common.loop is not None, "it is a loop's model"
    return _best_model(home, LoopId(common.call.position.stage, common.loop.origin))


def _with_best(home: Path, common: StepResult) -> StepResult:
    """The model with which a loop has ended."""
    best = _best_among_peers(home, common)
    return common if best is None else replace(common, content=best.content)


def _kept(best: BestModel) -> str:
    return f"the kept model of round {best.rounds}"


def _open_stop(home: Path) -> StopRecord | None:
    """The stop that has followed the mean of a round, unless it is accepted."""
    record = StopRecord.stored_in(home)
    return record if record is not None and record.stop.rounds and not record.is_accepted else None


def _before_stop(path: Path, stopped: StopRecord, stored: list[int]) -> tuple[list[int], list[str]]:
    """The stored rounds before a spoilt mean, and the warning for a user who gets the last of them."""
    cause = f"{path} is stopped with {stopped.stop.word}: {stopped.cause}"
    before = [each for each in stored if each < stopped.stop.rounds]
    require(bool(before), f"{cause}; it has no earlier model, so {OTHER_HOST}, or name a round")
    return before, [f"{cause}; so this is the model after round {before[-1]}"]


def _chosen_round(path: Path, round: int | None, stored: list[int], *, needs_mean: bool) -> int:
    """By default the last one. `needs_mean`: whether a service would answer from it, so that it must be trained."""
    if round is None and needs_mean and not stored[-1]:
        raise NoModelYet(f"{path} has no model yet, since its run has had no mean; round 0 has the first weights")
    round = stored[-1] if round is None else round
    require(round in stored, f"round is {round!r}, but {path} has only {_numbers('round', stored)}; choose one")
    return round


def refuse_unused(path: Path) -> None:
    """Raise NoModelYet for a path that is no run of any kind, if a site could still make it one."""
    # `launch` and `simulate` keep a node's folder inside one with its name, where no model will ever appear.
    if is_in_group(inner := path / USUAL_FOLDER) or course_runs(inner):
        raise NoModelYet(f"{path} is no run folder; name {inner}")
    # A run that has lost some of its files must not pass for a new one.
    traces = ("*model*.safetensors", "*/*/*model*.safetensors")
    if not path.is_file() and not any(file for pattern in traces for file in path.glob(pattern)):
        state = "is no run folder so far" if path.exists() else "does not exist"
        raise NoModelYet(f"{path} has no model yet, since it {state}; wait for a first round, or name another folder")


def _fetched_model(folder: Path) -> StoredModel:
    """That of a script's job, at its submitter."""
    about = fetched_script(folder)
    assert about is not None, "`fetched_runs` has found it"
    unfinished = about.origin.unfinished if about.origin else ""
    if unfinished and not about.model:
        raise ConfigError(
            f"{folder} has no model, since its job ended before it had one ({one_line(unfinished)}); remove that "
            "cause, and submit it again"
        )
    require(bool(about.model), f"{folder} has no model, since its script has only pooled numbers")
    try:
        stored = deserialize((folder / MODEL).read_bytes())  # type: ignore[no-untyped-call]
    except (OSError, SafetensorError) as error:
        raise ConfigError(f"the model in {folder} cannot be read ({error}); fetch the job again") from error
    specs = [TensorSpec(name, each["dtype"].lower(), tuple(each["shape"])) for name, each in stored]
    tensors = Tensors(specs, [memoryview(each["data"]) for _, each in stored])
    return StoredModel(folder, tensors, about.model, [*run_warnings(about)], [])


def _without_state(run: StoredGroupRun, loss: JournalError, round: int | None, loop: int | None) -> StoredModel:
    """An older model of a run whose last state cannot be read. It is given only to those who ask for its round."""
    kept = [model for model in older_models_in(run.home) if loop in (None, model.stage // 2 + 1)]
    older = {model.rounds: model for model in kept if model.stage == kept[-1].stage}
    if round is None or round not in older:
        choice = f", or choose from {_numbers('round', [*older])} in this one" if older else ""
        raise ConfigError(f"{loss}; {OTHER_HOST}{choice}") from loss
    model = older.pop(round)
    with _reading(model):
        common = model.result()
    description = f"the global model after round {round} of loop {model.stage // 2 + 1}"
    warnings = [f"{loss}; this is {description}, without the tensors of other loops", *[_FROZEN] * _has_frozen(common)]
    return StoredModel(run.home, _tensors(common, common.content), description, warnings, [*older.values()])


def _with_earlier(
    common: StepResult, own: Tensors, earlier: dict[int, StepResult], *, is_chosen: bool
) -> tuple[Tensors, list[str]]:
    """Add the parameters that earlier loops have trained, and this one has frozen. Returns the warnings too.

    The loop's digest can prove that they are those. If some were never trained, only their names and shapes can tell.
    """
    layers = {number: _tensors(each, each.content) for number, each in earlier.items()}
    layers = {number: each for number, each in layers.items() if each.keys() - own.keys()}
    for first in range(len(layers)):  # the loops before it may have trained other models
        whole = _overlaid([*layers.values(), own][first:])
        if common.loop is not None and common.loop.terms.frozen == _digest_without(whole, own):
            return whole, []
    warnings = [_FROZEN] * _has_frozen(common)
    fitting = []
    for number, each in () if is_chosen else layers.items():
        needs_proof = not _has_frozen(earlier[number]) and own.keys() <= each.keys()  # it has trained everything
        has_same_shapes = {spec for spec in each.schema if spec.name in own} <= {*own.schema}
        if _has_frozen(common) and has_same_shapes and not needs_proof:
            fitting.append(each)
            warnings.append(f"the tensors of loop {number} are included; if that is another model, choose one loop")
        else:
            warnings.append(f"loop {number} has further tensors, perhaps of another model; choose it to get them")
    return _overlaid([*fitting, own]), warnings


def _overlaid(layers: list[Tensors]) -> Tensors:
    latest = {spec.name: (spec, raw) for each in layers for spec, raw in zip(each.schema, each.buffers, strict=True)}
    return Tensors((spec for spec, _ in latest.values()), (raw for _, raw in latest.values()))


def _digest_without(whole: Tensors, own: Tensors) -> str:
    """The `FrozenHashes.digest` of the other tensors, without torch."""
    digest = hashlib.blake2b(digest_size=16)
    for name, dtype, shape in sorted({*whole.schema} - {*own.schema}):
        raw = np.frombuffer(whole[name], np.uint8)
        digest.update(f"{name} torch.{dtype.replace('f', 'float')} {shape} {vector_hash(raw)}\n".encode())
    return digest.hexdigest()


def _has_frozen(result: StepResult) -> bool:
    return result.loop is not None and result.loop.terms.frozen != FrozenHashes().digest


def _course_model(folder: Path, round: int | None) -> StoredModel:
    """That of a script's course."""
    mark = read_mark(folder)
    journal = Journal(Folder(folder), "" if mark is None else mark.run)
    first = first_layout(journal)
    shape = CourseShape(object_of(folder / "course.json"))
    warnings = [_FROZEN] if first is not None and first.frozen != FrozenHashes().digest else []
    has_ended = (folder / MODEL).exists()
    older = {model.rounds: model for model in older_models_in(folder.parent)}
    stopped = _open_stop(folder.parent)
    stop_warnings: list[str] = []
    if round is None and stopped is not None:
        rounds = sorted({*older, _last_model(folder, journal, [*older]).rounds})
        rounds, stop_warnings = _before_stop(folder.parent, stopped, rounds)
        round = _chosen_round(folder.parent, None, rounds, needs_mean=shape.is_endless)
    warnings += stop_warnings
    params = None  # It stays None for the final model.
    origin = object_of(folder.parent / "script.json").get("run", "")
    best = _best_model(folder.parent, LoopId(COURSE_STAGE, origin))
    is_best = best is not None and round in (None, best.rounds)
    if best is not None and is_best:
        params = best.content.view("<f4")
        older.pop(best.rounds, None)
    elif round in older:
        params = _older_content(older.pop(round))
    elif round is not None or not has_ended:
        last = _last_model(folder, journal, [*older])
        older = {rounds: model for rounds, model in older.items() if rounds < last.rounds}
        stored = {*older, last.rounds, _final_rounds(folder, last) if has_ended else last.rounds}
        round = _chosen_round(folder.parent, round, sorted(stored), needs_mean=shape.is_endless)
        params = last.params if round == last.rounds else None
    if params is None:
        _refuse_untrained(folder, journal)
        arrays = final_arrays(folder)
        description, doubts = _described_end(shape, folder)
        warnings += doubts
    else:
        if first is None:
            raise ConfigError(f"{folder} has lost the names of its model's tensors; {OTHER_HOST}")
        arrays = ArrayLayout(first.layout).views(params)
        owner = "this site's own" if shape.flow == "peers" else "the global"
        description = _kept(best) if best is not None and is_best else f"{owner} model after round {round}"
    if not (has_ended or shape.is_endless or stop_warnings):
        warnings.append(f"{folder} is unfinished: its script is still running, or has stopped early")
    is_own = shape.ends_with_own_models or (shape.flow == "peers" and shape.settings.finish != "agree")
    specs = [spec_of(name, array) for name, array in arrays.items()]
    tensors = Tensors(specs, [bytes_of(array).data for array in arrays.values()])
    warnings += [f"each node ends with its own model, and this is the one in {folder}"] * is_own
    return StoredModel(folder, tensors, f"{description}, in float32", warnings, [*older.values()])


def _last_model(folder: Path, journal: Journal, older: list[int]) -> LastModel:
    choice = f", or choose from {_numbers('round', older)} in this one" if older else ""
    try:
        last = last_model_in(folder.parent)
    except JournalError as error:
        raise ConfigError(f"{folder.parent / LAST_MODEL} cannot be used: {error}; {OTHER_HOST}{choice}") from error
    if last is not None:
        return last
    commit = journal.last()  # A server and a site of gossip save their model for a restart too.
    if commit is not None and "params" in commit.state:
        return LastModel(np.asarray(commit.state["params"]), commit.rounds, trainings=1)
    require(not older, f"{folder.parent / LAST_MODEL} is missing; {OTHER_HOST}{choice}")
    require(not (folder / MODEL).exists(), f"{folder} has only its final model; leave out round")
    raise NoModelYet(f"{folder} has no model yet; wait for its first round, or {OTHER_HOST}")


def _final_rounds(folder: Path, last: LastModel) -> int:
    """The script's rounds in a run that has ended; see `ScriptFacts`."""
    facts = object_of(folder.parent / "script.json")
    rounds: int = (facts.get("rounds") or 0) * last.trainings
    return min(rounds, facts.get("end") or rounds)


def _refuse_untrained(folder: Path, journal: Journal) -> None:
    """A site of gossip that has missed all rounds, and has got no final model, has ended with its first weights."""
    if object_of(folder.parent / "script.json").get("lacks_final_model"):
        commit = journal.last()
        has_trained = commit is not None and commit.rounds > 0
        require(has_trained, f"{folder} has no trained model, since its run has finished without it; {OTHER_HOST}")


def _described_end(shape: CourseShape, folder: Path) -> tuple[str, list[str]]:
    """The description of the model that a node has ended with, and its warnings. In gossip, sites can end apart."""
    if shape.flow != "peers":
        return "the final model", []
    if shape.settings.finish != "agree":
        return "this site's own last model", []
    members = max(1, agreed_members(folder))
    if not is_final(members, shape.seats):
        description = "this site's own last model" if members == 1 else "the last model of a minority"
        return description, [EndedInMinority(members, shape.seats).sentence]
    if members < shape.seats:
        lack = f"this final model is the mean of only {members} of {shape.seats} sites; the others may have another one"
        return "the final model", [lack]
    return "the final model", []


def _with_final_model(path: Path, chosen: Path) -> Path:
    """The run folder of the site whose model most sites have agreed on, if a path has several sites. Else `chosen`."""
    folders = (folder for member in members_in(path) for folder in course_runs(member))
    of_same_run = [folder for folder in folders if folder.parent.name == chosen.parent.name]
    return max([chosen, *of_same_run], key=agreed_members)


def _only_run(path: Path) -> StoredGroupRun:
    try:
        runs = stored_runs(path)
        there = runs or (stored_runs(path.parent.parent) if path.parent.name == "runs" else [])
    except (JournalError, OSError) as error:
        raise ConfigError(f"{path} cannot be read ({error}); {OTHER_HOST}") from error
    if not there:
        refuse_unused(path)
        raise ConfigError(f"{path} has no run, since the files kept-* of its site are missing; {OTHER_HOST}")
    paths = ", ".join(str(run.path) for run in there)
    if not runs:  # The script may be about to begin a run with that name.
        raise NoModelYet(f"{path} has no run; name one of {paths}")
    require(len(runs) == 1, f"{path} has several runs; name one of {paths}")
    return runs[0]


def _only_tree(run: StoredGroupRun, state: GroupState) -> StepResult:
    """Without a loop, the model is the tree of `start_from`. Without that, it is the mean of arrays."""
    results = state.results.values()
    early = f"{run.path} has no model yet, since its script is still before its first round, or has stopped there"
    if any(each.call.position.stage for each in results):
        raise NoModelYet(f"{early}; {OTHER_HOST}")
    trees = [each for each in results if each.start is not None] or [*filter(_is_mean_of_arrays, results)]
    if not state.results:
        raise NoModelYet(f"{run.path} has no model yet, since its group has had no result; {OTHER_HOST}")
    cure = "train with group.rounds, or save the model in the script"
    if not trees:  # Its loop may be still to come.
        raise NoModelYet(f"{run.path} has no model, since its script has only pooled numbers; {cure}")
    require(len(trees) == 1, f"{run.path} has {len(trees)} pytrees, and any of them may be the model; {cure}")
    # A folder does not show whether a loop was still to come. But weights are averaged again and again, whereas the
    # statistics before a loop are pooled once.
    has_repeated = state.step > state.forgotten + sum(each.call.is_step for each in results)
    is_model = trees[0].start is not None or has_repeated or run.has_ended(state, trees[0])
    if not is_model:
        raise NoModelYet(f"{early}; {OTHER_HOST}")
    return trees[0]


def _is_mean_of_arrays(result: StepResult) -> bool:
    return result.call.operation == "average" and any(leaf.shape for leaf in TreeLayout.parse(result.layout).leaves)


def _older_content(model: OlderModel) -> Vector:
    with _reading(model):
        return model.content()


@contextmanager
def _reading(model: OlderModel) -> Iterator[None]:
    try:
        yield
    except JournalError as error:
        raise ConfigError(f"{model.path} cannot be used: {error}; choose another round, or {OTHER_HOST}") from error


def _tensors(result: StepResult, content: Vector) -> Tensors:
    """Keys with dots can give two leaves of a pytree one name. The later one then gets a `'`."""
    taken = {"__metadata__"}  # safetensors reserves it
    specs, buffers = [], []
    for leaf, entries in TreeLayout.parse(result.layout).views(content):
        name = leaf.name
        while name in taken:
            name += "'"
        taken.add(name)
        specs.append(leaf._replace(name=name))
        buffers.append(entries.view("u1").data)
    return Tensors(specs, buffers)


def _warnings(run: StoredGroupRun, state: GroupState, result: StepResult) -> list[str]:
    warnings = []
    if not run.has_ended(state, result):
        warnings.append(f"{run.path} is unfinished: its script is still running, or has stopped early")
    if result.call.operation == "start_from" and state.step:
        warnings.append("these are the first weights, since no mean of the run has had the same pytree and name=")
    if result.loop is None and result.start is None:
        warnings.append("this is the last result of group.average; it is the model only if the script averages weights")
    return warnings


def _numbers(noun: str, numbers: list[int]) -> str:
    return f"{noun}{'s' * (len(numbers) > 1)} {joined([str(each) for each in numbers], len(numbers))}"
