"""Scripts with optax, on pytrees and on Flax NNX."""

from functools import partial

import jax
import numpy as np
import optax
from flax import nnx

from tests.script.restarts.kit import STEPS, TOTAL_STEPS, Recipe

UNSEEN = "cannot find the optimizers of optax"
SCHEDULE = optax.warmup_cosine_decay_schedule(0.005, 0.03, 3, TOTAL_STEPS)


@jax.grad
def gradient(weights, x, y):
    return ((jax.numpy.tanh(x @ weights["first"]) @ weights["second"] - y) ** 2).mean()


@partial(jax.jit, static_argnums=0)
def optax_step(update, weights, state, x, y):
    updates, state = update(gradient(weights, x, y), state, weights)
    return optax.apply_updates(weights, updates), state


class _Optax(Recipe):
    is_tree = True
    transformation = optax.chain(optax.clip_by_global_norm(1), optax.adamw(SCHEDULE))

    def build(self):
        first, second = jax.random.split(jax.random.key(0))
        return {"first": jax.random.normal(first, (4, 6)) / 2, "second": jax.random.normal(second, (6, 2)) / 2}

    def prepare(self):
        self.kept = {"state": self.transformation.init(self.model)}
        self.options = {"local": [self.kept]}

    def step(self, x, y):
        arguments = self.model, self.kept["state"], np.asarray(x), y.numpy()
        self.model, self.kept["state"] = optax_step(self.transformation.update, *arguments)

    def weights(self):
        return {name: np.array(each) for name, each in self.model.items()}

    def load(self, weights):
        self.model = jax.tree.map(jax.numpy.asarray, weights)


class OptaxSchedule(_Optax):
    stop = UNSEEN
    stops_at_first_start = True

    def prepare(self):
        super().prepare()
        self.options = {}


class OptaxScheduleInLocal(OptaxSchedule):
    stop = None
    stops_at_first_start = False
    prepare = _Optax.prepare


class OptaxForEachRound(_Optax):
    has_state = False
    transformation = optax.sgd(0.1, 0.9)

    def prepare(self):
        self.kept = {}
        self.options = {"local": []}

    def train(self, number):
        self.kept["state"] = self.transformation.init(self.model)
        super().train(number)


class OptaxInjectedRate(_Optax):
    """The script decays a rate within the state, and gradients add up across the end of a round."""

    transformation = optax.MultiSteps(optax.inject_hyperparams(optax.adam)(0.05), 3)

    def after_mean(self, number):
        self.kept["state"].inner_opt_state.hyperparams["learning_rate"] *= 0.7


class OptaxWithKey(_Optax):
    def prepare(self):
        super().prepare()
        self.kept["key"] = jax.random.key(self.index)

    def step(self, x, y):
        self.kept["key"], key = jax.random.split(self.kept["key"])
        super().step(x.numpy() + 0.3 * jax.random.normal(key, x.shape), y)


class _Network(nnx.Module):
    def __init__(self, rngs):
        self.first = nnx.Linear(4, 6, rngs=rngs)
        self.dropout = nnx.Dropout(0.2)
        self.second = nnx.Linear(6, 2, rngs=rngs)

    def __call__(self, x, rngs):
        return self.second(self.dropout(nnx.tanh(self.first(x)), rngs=rngs))


@nnx.jit
def nnx_step(model, optimizer, rngs, x, y):
    gradients = nnx.grad(lambda model, rngs: ((model(x, rngs) - y) ** 2).mean())(model, rngs)
    optimizer.update(model, gradients)


class Nnx(Recipe):
    """Flax's tutorial, with dropout."""

    stop = UNSEEN
    stops_at_first_start = True
    transformation = optax.adamw(optax.exponential_decay(0.03, STEPS, 0.7))

    def build(self):
        return _Network(nnx.Rngs(0))

    def prepare(self):
        self.optimizer = nnx.Optimizer(self.model, self.transformation, wrt=nnx.Param)
        self.rngs = nnx.Rngs(self.index)

    def step(self, x, y):
        nnx_step(self.model, self.optimizer, self.rngs, x.numpy(), y.numpy())

    def _parameters(self):
        return {".".join(path): each for path, each in nnx.iter_graph(self.model) if isinstance(each, nnx.Param)}

    def weights(self):
        return {name: np.array(each[...]) for name, each in self._parameters().items()}

    def load(self, weights):
        for name, each in self._parameters().items():
            if name in weights:
                each[...] = jax.numpy.asarray(weights[name])


class NnxInLocal(Nnx):
    stop = None
    stops_at_first_start = False

    def prepare(self):
        super().prepare()
        self.options = {"local": [self.optimizer, self.rngs]}
