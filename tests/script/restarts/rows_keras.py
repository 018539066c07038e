"""Scripts with Keras on torch."""

import keras

from tests.script.restarts.kit import STEPS, Recipe

UNSEEN = "cannot find the optimizers of"


class _Keras(Recipe):
    callbacks = ()
    dropout = 0

    def build(self):
        keras.utils.clear_session()  # so that the models of one process have the same names
        keras.utils.set_random_seed(0)
        hidden = [keras.layers.Dense(6, "tanh"), keras.layers.Dropout(self.dropout, seed=self.index)]
        self.net = keras.Sequential([keras.Input((4,)), *hidden, keras.layers.Dense(2)])
        return self.net

    def compile(self, optimizer):
        self.net.compile(optimizer, "mse")
        optimizer.build(self.net.trainable_variables)

    def train(self, number):
        epochs = {"initial_epoch": number, "epochs": number + 1}
        self.net.fit(self.x.numpy(), self.y.numpy(), 8, verbose=0, callbacks=list(self.callbacks), **epochs)

    def weights(self):
        return {str(at): each.copy() for at, each in enumerate(self.net.get_weights())}

    def load(self, weights):
        self.net.set_weights(list(weights.values()))


class KerasFit(_Keras):
    stop = UNSEEN
    stops_at_first_start = True

    def prepare(self):
        self.compile(keras.optimizers.Adam(keras.optimizers.schedules.ExponentialDecay(0.03, STEPS, 0.7)))


class KerasFitInLocal(KerasFit):
    stop = None
    stops_at_first_start = False

    def prepare(self):
        super().prepare()
        self.options = {"local": [self.net.optimizer]}


class KerasDropout(KerasFitInLocal):
    """The layer's seed is neither sent nor a part of the optimizer."""

    dropout = 0.2


class KerasCallback(_Keras):
    """Each epoch decays the rate that the optimizer has."""

    def prepare(self):
        self.compile(keras.optimizers.SGD(0.1, 0.9))
        self.callbacks = [keras.callbacks.LearningRateScheduler(lambda epoch, rate: 0.8 * rate)]
        self.options = {"local": [self.net.optimizer]}


class KerasInFlower(_Keras):
    """The model is the list of `get_weights`."""

    stop = UNSEEN
    stops_at_first_start = True
    is_tree = True

    def build(self):
        return super().build().get_weights()

    def prepare(self):
        self.compile(keras.optimizers.RMSprop(0.01))

    def train(self, number):
        self.net.set_weights(self.model)
        super().train(number)
        self.model = self.net.get_weights()

    def weights(self):
        return {str(at): each.copy() for at, each in enumerate(self.model)}

    def load(self, weights):
        self.model = list(weights.values())


class KerasInFlowerWithLocal(KerasInFlower):
    stop = None
    stops_at_first_start = False

    def prepare(self):
        super().prepare()
        self.options = {"local": [self.net.optimizer]}
