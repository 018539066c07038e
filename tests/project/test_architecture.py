"""What holds of the code as a whole: layers, budgets, names, and where each library may be imported."""

import ast
import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]

CORE = (
    ("bounds", "errors", "remedy", "system", "text", "version"),
    ("wire", "crypto", "topology"),
    ("link",),
    ("node", "journal", "formats"),
    ("host",),
    ("terminal",),
    ("modules",),  # needs torch, so the core imports it only for a program that has loaded torch
    ("sums",),
    ("privacy",),
    ("consensus",),
    ("peer_protocol",),
)
LAYERS = (
    *CORE,
    ("data",),
    ("learn", "aggregators", "compute"),
    ("rounds",),
    ("algorithms",),
    ("tables",),
    ("attacks",),
    ("sim",),
    ("course",),
    ("script",),  # on a star or a ring, a course makes the means
    ("results", "simulator"),  # of courses and of scripts
    ("studies", "integrations"),  # standing sites run courses and scripts
    ("cli",),
)
RANK = {folder: number for number, layer in enumerate(LAYERS) for folder in layer}
STRANGERS = {  # not for each other
    "link": {"data"},
    "node": {"data", "learn", "aggregators", "privacy", "compute", "journal"},
}
COMPOSITION_ROOTS = {"__init__", "__main__", "node.__main__", "algorithms"}  # put the layers together

PRODUCTS = {"course", "script", "results", "simulator", "studies", "cli"}
LEARNING = {
    "data",
    "learn",
    "aggregators",
    "compute",
    "rounds",
    "algorithms",
    "tables",
    "attacks",
    "sim",
    *PRODUCTS,
}
CONFINED = {  # library -> folders or modules that may import it
    # The journal loads torch only for a state that has its tensors.
    "torch": {"journal.state", "modules", "integrations", *LEARNING},
    "numpy": {"wire.arrays", "topology", "journal", "formats", "modules", "sums", "privacy", "consensus"}
    | {"peer_protocol", *LEARNING},
    "nacl": {"crypto"},
    "networkx": {"topology"},
    "aiohttp": {"link.web", "node", "host.monitoring.routes", *PRODUCTS},
    "uvloop": {"script.places.start_up", "course.hosting.node_process"},
    "rich": {"terminal", *PRODUCTS},
    "prometheus_client": {"host.monitoring.prometheus"},
    "matplotlib": {"topology", *LEARNING},
    "optuna": {"course.tuning"},
    "tabulate": {"text"},
    "tomlkit": {"text", *PRODUCTS},
}
LAZY = {"networkx", "matplotlib", "optuna", "uvloop", "tabulate", "tomlkit"}
"""These are slow or optional, so they are imported where a function needs them."""

BANNED = {
    "pickle", "marshal", "shelve", "dill", "cloudpickle", "joblib", "torch.load", "numpy.load",
    "asyncio.gather", "asyncio.wait_for", "asyncio.ensure_future", "asyncio.get_event_loop",
    "argparse", "tyro",  # there is one parser
    "eval", "exec", "__import__", "os.system",
}  # fmt: skip

PURE_CALLS = {  # at import, a module may make values; it may not do anything
    "ContextVar", "Fraction", "MappingProxyType", "Meta", "Path", "Struct", "TypeVar", "dataclass", "get_args",
    "dataclass_transform", "dataclasses.dataclass", "dataclasses.field", "datetime.timedelta", "dict", "field",
    "dict.fromkeys",
    "frozenset", "functools.lru_cache", "len", "logging.getLogger", "lru_cache", "max", "min", "np.dtype", "range",
    "re.compile", "struct.Struct", "threading.Lock", "threading.RLock", "time.get_clock_info", "tuple",
    "slice", "type",
    "WeakValueDictionary",  # a cache, like lru_cache
    "Aead", "Algorithm", "Disclosure", "NodeSettings", "Requirement", "Ring", "SessionLimits", "Traits", "Values",
    "Objection", "PrivacyAnswer", "Remedy", "Resilience",
    "_ELSEWHERE.get", "_FURTHER.values", "form.partition",  # the table of commands
    "Decision", "Declared", "HelpPage", "Metric", "Preset",  # ours
    "RowExposure", "np.arange", "np.ldexp", "np.sqrt",  # a declaration, and small constants
    "partial", "Setting", "Setting[dict[str, Any]]", "Setting[tuple[str, ...]]",  # declarations
    "_gossip", "_personal", "_server", "_tables", "_vertical",  # rows of the catalogue
    "CATALOGUE.items", "_BY_MESSAGE.get", "_BY_RESULT.get",  # views of it
    "rules_where",  # a view of the robust rules
    "FieldKind", "WeakIdKeyDictionary",  # a description, and an empty cache
    "bounded", "fields", "including", "other_than", "one_of", "only", "_idle", "_only_with", "_without",  # make values
    "async_gossip_algorithm", "gossip_algorithm", "sampled_gossip_algorithm", "server_algorithm",  # make an Algorithm
    "learning_algorithm", "table_algorithm", "vertical_algorithm",
    "NoScript", "ScriptTraits",  # the hooks of a course without a script, which have no state
    "AbsenceWords", "_ShortageWords", "Wanted", "CourseKind", "Rule",  # frozen declarations
    "_Catalogue",  # of names
    "default_modes",  # a decorator
    "lazy_loader.attach_stub", "__all__.remove", "str", "version",  # the exports of a package
    "internal",  # imports a private member of torch
    "adopt_command_defaults",  # the exception: it acts only in a script that a command has started
}  # fmt: skip

EVASIVE_CLASS = re.compile(
    r"(Manager|Helper|Factory|Util|Utils|Common|Impl|Wrapper|Processor)$|^(Base|Abstract)[A-Z]|^Base$"
)
EVASIVE_MODULE = re.compile(r"(^|_)(utils?|common|helpers?|misc|base_\w+)$")


@dataclass(frozen=True)
class Module:
    path: Path

    @cached_property
    def name(self) -> str:
        """Dotted, below p2pfl: "wire.codec"; "wire" for a package; "__init__" for p2pfl itself."""
        parts = self.path.relative_to(ROOT / "p2pfl").with_suffix("").parts
        return ".".join(parts[:-1] if parts[-1] == "__init__" and len(parts) > 1 else parts)

    @property
    def folder(self) -> str:
        return self.name.partition(".")[0]

    @cached_property
    def package(self) -> str:
        """The folder that holds the file, named as `name` does."""
        return ".".join(self.path.parent.relative_to(ROOT / "p2pfl").parts)

    @cached_property
    def text(self) -> str:
        return self.path.read_text(encoding="utf-8")

    @cached_property
    def tree(self) -> ast.Module:
        return ast.parse(self.text)

    @cached_property
    def nodes(self) -> list[ast.AST]:
        """All of the tree."""
        return list(ast.walk(self.tree))

    @cached_property
    def functions(self) -> list[tuple[ast.FunctionDef | ast.AsyncFunctionDef, bool]]:
        """All of them, and whether each is a method."""
        return [
            (child, isinstance(node, ast.ClassDef))
            for node in self.nodes
            for child in ast.iter_child_nodes(node)
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef)
        ]

    @cached_property
    def classes(self) -> list[ast.ClassDef]:
        return [node for node in self.nodes if isinstance(node, ast.ClassDef)]

    @cached_property
    def imports(self) -> list[tuple[str, bool, bool]]:
        """Dotted names of what is imported; whether when the module is; whether for type checkers only."""
        return list(_imports(self.tree, eager=True, typing_only=False))

    @property
    def ours(self) -> Iterator[tuple[str, bool, bool]]:
        """Imports of our own modules, named as `name` does."""
        for name, eager, typing_only in self.imports:
            if name.startswith("p2pfl."):
                inner = name.removeprefix("p2pfl.")
                yield (inner if inner in NAMES else inner.rpartition(".")[0] or inner), eager, typing_only


def _imports(node: ast.AST, *, eager: bool, typing_only: bool) -> Iterator[tuple[str, bool, bool]]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Import):
            yield from ((alias.name, eager, typing_only) for alias in child.names)
        elif isinstance(child, ast.ImportFrom):
            assert child.level == 0, "imports are absolute"
            yield from ((f"{child.module}.{alias.name}", eager, typing_only) for alias in child.names)
        elif not isinstance(child, ast.expr):  # which holds no statement
            within = isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef)
            checking = isinstance(child, ast.If) and ast.unparse(child.test) == "TYPE_CHECKING"
            yield from _imports(child, eager=eager and not within, typing_only=typing_only or checking)


MODULES = [Module(path) for path in sorted((ROOT / "p2pfl").rglob("*.py"))]
BY_NAME = {module.name: module for module in MODULES}
NAMES = set(BY_NAME)


def each_module(check: Callable[[Module], None]) -> Callable[[], None]:
    """One test of all modules: a test for each would take longer than the check. It names all that fail."""

    def test() -> None:
        failed = []
        for module in MODULES:
            try:
                check(module)
            except AssertionError as error:
                failed.append(f"{module.name}: {error}")
        assert not failed, "\n".join(failed)

    test.__name__ = check.__name__
    return test


# -- imports -----------------------------------------------------------------------------------------------------------


@each_module
def test_imports_point_down(module: Module) -> None:
    if module.name in COMPOSITION_ROOTS:
        return
    for name, _, _ in module.ours:
        folder = name.partition(".")[0]
        assert RANK[folder] <= RANK[module.folder], f"{module.name} imports {name}, which lies above it"
        apart = folder in STRANGERS.get(module.folder, ()) or module.folder in STRANGERS.get(folder, ())
        assert not apart, f"{module.name} imports {name}; only rounds may bring these two together"


def test_every_folder_has_a_layer() -> None:
    folders = {module.folder for module in MODULES if module.name not in COMPOSITION_ROOTS}
    assert folders <= {folder for layer in LAYERS for folder in layer}


SEE_EACH_OTHER = {("node.peer", "node.node")}  # in types only: Peer.node is a Node, and Node.peers are Peers


def test_no_import_cycles() -> None:
    """Imports within functions and for type checkers count, too."""
    graph = {
        module.name: {
            name for name, _, _ in module.ours if name != module.name and (module.name, name) not in SEE_EACH_OTHER
        }
        for module in MODULES
        if module.name not in COMPOSITION_ROOTS
    }
    _refuse_cycles(graph)


def _refuse_cycles(graph: dict[str, set[str]]) -> None:
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail(f"import cycle: {' -> '.join(error.args[1])}")


# They choose among the readers and stores in their subfolders, which use the data set and the specs beside them.
FRONT_DOORS = {
    "course.build", "data.expected_schema", "data.in_memory", "data.sources",
    "simulator",  # `p2pfl.simulate`, which takes a course or a script
}  # fmt: skip


def test_no_two_folders_import_each_other() -> None:
    """At any depth: a folder with all below it, and the files of a folder against its subfolders."""
    packages = {module.name: module.package.split(".") for module in MODULES}
    graph: dict[str, set[str]] = {}
    for module in MODULES:
        if module.name not in COMPOSITION_ROOTS | FRONT_DOORS:
            for name, _, _ in module.ours:
                if name == "formats.journal_files":  # converters that the journal calls; they import nothing of ours
                    continue
                here, there = [*packages[module.name], "*"], [*packages[name], "*"]
                depth = next((i for i, (a, b) in enumerate(zip(here, there, strict=False), 1) if a != b), 0)
                if depth:
                    graph.setdefault("/".join(here[:depth]), set()).add("/".join(there[:depth]))
    _refuse_cycles(graph)


WITHIN = {  # from the top down; "" is the files of the folder itself
    "course": (
        "audit", "tuning", "client", "hosting", "status", "simulation", "trained_models", "verdict", "runs",
        "message_flow", "policy", "progress", "building", "",
    ),
    "script": (
        "simulation", "", "course_backend", "peer_backend", "stored", "ranks", "places", "loop", "backend", "local",
        "stop_checks",
    ),
}  # fmt: skip


@each_module
def test_the_folders_of_a_product_import_downwards(module: Module) -> None:
    def floor(of: Module) -> int:
        return WITHIN[of.folder].index([*of.package.split("."), ""][1])

    if module.folder in WITHIN and module.name not in FRONT_DOORS:
        for name, _, _ in module.ours:
            other = BY_NAME[name]
            assert other.folder != module.folder or floor(other) >= floor(module), f"it imports {name}"


@each_module
def test_neither_back_end_imports_the_other(module: Module) -> None:
    back_ends = ("script.course_backend", "script.peer_backend")
    if module.name.startswith(back_ends):
        [other] = [each for each in back_ends if not module.name.startswith(each)]
        assert not [name for name, _, _ in module.ours if name.startswith(other)]


@each_module
def test_no_string_names_a_module_above(module: Module) -> None:
    """A module that is loaded by its name would get round the layers."""
    if module.name in COMPOSITION_ROOTS:
        return
    for node in module.nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            named = re.match(r"p2pfl\.(\w+)[\w.]*(?<!\.)(:\w+)?$", node.value)
            assert not named or RANK.get(named[1], 0) <= RANK[module.folder], f"it names {node.value}"
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("import_module"):
            start = re.match(r"f'p2pfl\.(\w*)", ast.unparse(node.args[0]))
            assert not start or RANK[start[1]] <= RANK[module.folder], f"line {node.lineno} may load any folder"


ONE_JOB_AT_TWO_LEVELS = {
    "attacks", "formats", "gossip", "methods", "models", "results", "server", "simulation", "status", "sums",
}  # fmt: skip


def test_a_folder_name_means_one_thing() -> None:
    names = Counter(package.rpartition(".")[2] for package in {module.package for module in MODULES})
    assert {name: count for name, count in names.items() if count > 1} == dict.fromkeys(ONE_JOB_AT_TWO_LEVELS, 2)


@each_module
def test_libraries_stay_where_they_belong(module: Module) -> None:
    for name, eager, typing_only in module.imports:
        library = name.partition(".")[0]
        if library in CONFINED and not typing_only:
            allowed = CONFINED[library]
            assert {module.folder, module.package, module.name} & allowed, f"{module.name} imports {library}"
            assert not (eager and library in LAZY), f"{module.name} imports {library} at its top; do so in a function"


@each_module
def test_nothing_banned(module: Module) -> None:
    aliases = {"np": "numpy"}
    used = {name for name, _, _ in module.imports}
    for node in module.nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            used.add(f"{aliases.get(node.value.id, node.value.id)}.{node.attr}")
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            used.add(node.func.id)
    assert not used & BANNED
    assert not {name.partition(".")[0] for name, _, _ in module.imports} & BANNED


# -- state and side effects --------------------------------------------------------------------------------------------


@each_module
def test_no_global(module: Module) -> None:
    assert not [node.lineno for node in module.nodes if isinstance(node, ast.Global)]


@each_module
def test_nothing_happens_at_import(module: Module) -> None:
    calls = {ast.unparse(call.func): call.lineno for call in _calls_at_import(module.tree)}
    assert not calls.keys() - PURE_CALLS, calls


def _calls_at_import(node: ast.AST) -> Iterator[ast.Call]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.If) and ast.unparse(child.test).startswith("__name__ =="):
            continue
        if isinstance(child, ast.Call):
            yield child
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            now = [*getattr(child, "decorator_list", ()), *child.args.defaults, *filter(None, child.args.kw_defaults)]
            yield from (call for part in now for call in ast.walk(part) if isinstance(call, ast.Call))
        else:
            yield from _calls_at_import(child)


BUILT_WHOLE = {
    "CourseLoop", "CourseOpener", "CourseProgram", "GroupRounds", "LoopCalls", "NodeHooks", "OpenLoop", "PeerOpener",
    "RankRounds", "ScriptSeat", "SiteHooks", "TrainingChecks",
}  # fmt: skip


def _assigned(node: ast.AST) -> Iterator[ast.Attribute]:
    return (each for each in ast.walk(node) if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store))


def test_the_objects_of_a_loop_are_whole_when_they_are_built() -> None:
    classes = {cls.name: cls for module in MODULES for cls in module.classes if cls.name in BUILT_WHOLE}
    assert classes.keys() == BUILT_WHOLE

    def built(cls: ast.ClassDef) -> set[str]:
        names = {
            name
            for base in classes.keys() & re.findall(r"\w+", " ".join(map(ast.unparse, cls.bases)))
            for name in built(classes[base])
        }
        for child in cls.body:
            if isinstance(child, ast.AnnAssign) and cls.decorator_list:  # a field of a dataclass
                names.add(child.target.id)
            elif isinstance(child, ast.FunctionDef) and child.name in ("__init__", "__post_init__"):
                bare = [each for each in ast.walk(child) if isinstance(each, ast.AnnAssign) and each.value is None]
                assert not bare, f"{cls.name} only declares {ast.unparse(bare[0])}"
                names.update(each.attr for each in _assigned(child))
        return names

    for cls in classes.values():
        own = {each.attr for each in _assigned(cls) if ast.unparse(each.value) == "self"}
        assert not own - built(cls), cls.name


OF_A_SCRIPTS_HOOKS = re.compile(r"script_of\(|(^|\.)_?(script|hooks)$")
OWNED_ANSWERS = {"may_leave", "wants_training", "is_withdrawn", "why_no_hooks", "watched", "lacks_weights", "patience"}


@each_module
def test_only_their_owners_change_the_answers_of_a_script(module: Module) -> None:
    """An owner notifies of a change by itself. Any other writer would have to remember that."""
    for target in _assigned(module.tree):
        owner = ast.unparse(target.value)
        if "rounds.script_hooks" in {name for name, _, _ in module.ours} and module.folder != "script":
            assert not OF_A_SCRIPTS_HOOKS.search(owner), ast.unparse(target)
        if module.name.startswith("script.course_backend") and target.attr in OWNED_ANSWERS:
            assert owner in ("self", "self._sent"), ast.unparse(target)  # the latter is a record of one update


@each_module
def test_the_parts_of_a_site_do_not_get_its_whole_seat(module: Module) -> None:
    if module.package == "script.course_backend.site" and module.path.stem not in ("entry", "opening", "hooks"):
        assert "script.course_backend.seat" not in {name for name, _, _ in module.ours}


# -- budgets -----------------------------------------------------------------------------------------------------------


@each_module
def test_functions_take_few_parameters(module: Module) -> None:
    for function, is_method in module.functions:
        if "noqa: PLR0913 - " in module.text.splitlines()[function.lineno - 1]:  # which says why
            continue
        arguments = function.args
        count = len(arguments.posonlyargs) + len(arguments.args) + len(arguments.kwonlyargs) - is_method
        assert count <= 7, f"{function.name} takes {count} parameters; make a dataclass of some"


# -- names and words ---------------------------------------------------------------------------------------------------


@each_module
def test_every_module_says_what_it_is_for(module: Module) -> None:
    assert ast.get_docstring(module.tree)


@each_module
def test_nothing_is_left_to_do(module: Module) -> None:
    assert not re.findall(r"\b(?:TODO|FIXME)\b", module.text)


RELEASE = re.compile(r"(?<![\w.])0\.[1-9]\d?\.0(?!\.?\d)")
"""The number of one of our releases. A part of an address such as 10.0.1.0 is none."""


@pytest.mark.parametrize(
    ("text", "is_named"),
    [("as in 0.9.0.", True), ("0.10.0 wrote it", True), ("10.0.1.0", False), ("0.1.0.7", False), ("0.0.0.0", False)],
)
def test_a_release_is_told_from_an_address(text: str, is_named: bool) -> None:
    assert bool(RELEASE.search(text)) == is_named


@each_module
def test_only_the_formats_know_of_releases(module: Module) -> None:
    """Code for an earlier release belongs in formats/. Elsewhere, its number gives such code away."""
    if module.folder != "formats":
        assert not [line.strip() for line in module.text.splitlines() if RELEASE.search(line)]


@each_module
def test_names_say_something(module: Module) -> None:
    assert not EVASIVE_MODULE.search(module.path.stem)
    assert not [cls.name for cls in module.classes if EVASIVE_CLASS.search(cls.name)]


@each_module
def test_all_is_what_is_defined(module: Module) -> None:
    if module.path.stem in ("__main__", "errors"):  # all of errors is public
        return
    exported = _exported(module.tree)
    if exported is None:
        assert module.path.stem == "__init__", "there is no __all__"
        return
    bound = set(_bound(module.tree))
    assert len(exported) == len(set(exported))
    assert not set(exported) - bound, "named in __all__, and not defined"


def _exported(tree: ast.Module) -> list[str] | None:
    for node in tree.body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            names: list[str] = ast.literal_eval(node.value)
            return names
    return None


def _bound(node: ast.AST) -> Iterator[str]:
    for child in ast.iter_child_nodes(node):
        match child:
            case ast.TypeAlias():
                yield child.name.id
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                yield name
            case ast.Import(names) | ast.ImportFrom(names=names):
                yield from (alias.asname or alias.name for alias in names)
            case ast.Assign() | ast.AnnAssign():
                targets = child.targets if isinstance(child, ast.Assign) else [child.target]
                yield from (name.id for target in targets for name in ast.walk(target) if isinstance(name, ast.Name))
            case ast.If() | ast.Try():
                yield from _bound(child)


@pytest.mark.smoke
def test_a_class_name_means_one_thing() -> None:
    names = Counter(
        node.name
        for module in MODULES
        for node in module.tree.body
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_")
    )
    in_programs_of_users = {"FederatedCallback", "Member", "Model"}
    assert {name for name, count in names.items() if count > 1} == in_programs_of_users


# -- frames, the heap and source text ----------------------------------------------------------------------------------

MAY_INSPECT = {
    "system.frames": "errors name the user's line, and trainers and optimizers do not tell their hooks who calls them",
    "system.collector": "nothing leads from a model to its optimizers, its loaders or the layers that share a tensor",
    "course.simulation.profile": "a profile samples the stacks of all threads",
    "course.message_flow.sends": "the check of a message flow finds what a role sends, without running it",
    "course.references": "a course from elsewhere may name only what a local file defines, which must not run before",
    "course.tuning.fingerprint": "a search must not resume after the user's function or its globals have changed",
    "learn.import_path": "a file with relative imports must be loaded as a part of its package",
    "rounds.own_halves": "an attribute that an algorithm assigns, and does not name, would be lost in a restart",
    "script.simulation.preloading": "simulated sites share the libraries that a script imports, before it runs",
    "terminal.options": "the help of an option is the docstring of its field, which Python does not keep",
}
FRAME_ATTRIBUTES = {
    "_getframe", "_current_frames", "f_back", "f_code", "f_globals", "f_locals", "tb_frame", "cr_frame", "gi_frame",
    "ag_frame", "get_stack",
}  # fmt: skip
INSPECTIONS = re.compile(
    r"gc\.get_(objects|refer)|inspect\.\w*(frame|source|stack|trace)|traceback\.(extract|walk)_"
    r"|ast\.parse|(dis|linecache)\b|tokenize\.\w*(open|tokenize|tokens)"
)


def _inspections(module: Module) -> set[str]:
    used = {name for name, _, _ in module.imports}
    used |= {ast.unparse(node) for node in module.nodes if isinstance(node, ast.Attribute)}
    return {name for name in used if name.rpartition(".")[2] in FRAME_ATTRIBUTES or INSPECTIONS.match(name)}


@pytest.mark.smoke
def test_only_the_listed_modules_read_frames_the_heap_or_source_text() -> None:
    found = {module.name: names for module in MODULES if (names := _inspections(module))}
    assert not {name: found[name] for name in found.keys() - MAY_INSPECT}, "use system.frames or system.collector"
    assert not MAY_INSPECT.keys() - found, "these need no exception any more"


@pytest.mark.smoke
def test_no_result_depends_on_frames_the_heap_or_source_text() -> None:
    """These folders decide what is computed and what leaves a site, and such evidence is only ever a guess."""
    for module in MODULES:
        if module.folder in ("sums", "peer_protocol", "consensus"):
            assert not {module.name, *(name for name, _, _ in module.ours)} & MAY_INSPECT.keys(), module.name
