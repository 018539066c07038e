"""Small stand-ins for ways to train: with a copy of the weights that undoes a load, and with a harmless one or none."""

import torch


class ByHand:
    """Gradient descent without torch.optim. `scaled`: by the running size of each entry's gradient."""

    def __init__(self, parameters, lr, scaled=False):
        self.weights = list(parameters)
        self.lr = lr
        self.squares = [torch.zeros(each.shape) for each in self.weights] if scaled else None

    def moves(self):
        for place, weight in enumerate(self.weights):
            gradient = weight.grad.float()
            if self.squares:
                gradient = gradient / (self.squares[place].lerp_(gradient.square(), 0.5).sqrt() + 1e-8)
            yield -self.lr * gradient

    def step(self, closure):
        closure()
        for weight, move in zip(self.weights, self.moves(), strict=True):
            weight.data.add_(move)


class Copies:
    def keep(self, parameters):
        self.weights = list(parameters)
        self.copies = [each.detach().float().clone() for each in self.weights]

    def write(self):
        for weight, copy in zip(self.weights, self.copies, strict=True):
            weight.data.copy_(copy)

    def cure(self):
        for weight, copy in zip(self.weights, self.copies, strict=True):
            copy.copy_(weight.detach())


class MastersByHand(ByHand, Copies):
    def __init__(self, parameters, lr, scaled=False):
        super().__init__(parameters, lr, scaled)
        self.keep(self.weights)

    def step(self, closure):
        closure()
        self.copies = [copy + move for copy, move in zip(self.copies, self.moves(), strict=True)]
        self.write()


class Masters(Copies):
    def __init__(self, parameters, kind, lr):
        self.keep(parameters)
        self.inner = kind(self.copies, lr)

    def step(self, closure):
        closure()
        for weight, copy in zip(self.weights, self.copies, strict=True):
            copy.grad = weight.grad.float()
        self.inner.step()
        self.write()


class Lookahead(Copies):
    def __init__(self, parameters, kind, lr):
        self.keep(parameters)
        self.inner = kind(self.weights, lr)
        self.count = 0

    def step(self, closure):
        self.inner.step(closure)
        self.count += 1
        if self.count % 5 == 0:
            for weight, copy in zip(self.weights, self.copies, strict=True):
                copy.lerp_(weight.detach().float(), 0.5)
            self.write()


class WithState(torch.optim.Optimizer):
    """Keeps a copy of each parameter in its state; `rule` makes the step of both."""

    def __init__(self, parameters, rule, lr):
        super().__init__(parameters, {"lr": lr})
        self.rule = rule
        self.count = 0

    def step(self, closure):
        closure()
        self.count += 1
        for weight in self.param_groups[0]["params"]:
            copy = self.state[weight].setdefault("z", weight.detach().clone())
            self.rule(weight.data, copy, -self.defaults["lr"] * weight.grad, self.count)

    def cure(self):
        for weight, state in self.state.items():
            if state:
                state["z"].copy_(weight.detach())


def schedule_free(weight, copy, move, count):
    average = (weight - 0.1 * copy) / 0.9
    copy.add_(move)
    weight.copy_(0.9 * average.lerp(copy, 1 / count) + 0.1 * copy)


def master(weight, copy, move, count):
    weight.copy_(copy.add_(move))


def slow(weight, copy, move, count):
    weight.add_(move)
    if count % 5 == 0:
        weight.copy_(copy.lerp_(weight, 0.5))


def moving_average(weight, copy, move, count):
    copy.lerp_(weight.add_(move), 0.1)


def snapshot(weight, copy, move, count):
    weight.add_(move)
    if count % 5 == 0:
        copy.copy_(weight)


def anchor(weight, copy, move, count):
    weight.add_(move + 0.2 * (copy - weight))


class Projected:
    def __init__(self, parameters, lr):
        self.weights = list(parameters)
        self.inner = torch.optim.SGD(self.weights, lr)

    def step(self, closure):
        self.inner.step(closure)
        for weight in self.weights:
            weight.data.clamp_(-0.1, 0.1)
