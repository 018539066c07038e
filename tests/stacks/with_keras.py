"""Keras 3 on torch. Its moving statistics and the state of its dropout are parameters without gradients."""

import keras

from tests.stacks.digits import BATCH, RATE, ROUNDS, SIZES, examples


def build(dropout_seed):
    keras.utils.clear_session()  # so that the models of one process have the same names
    keras.utils.set_random_seed(0)
    layers = [
        keras.Input((64,)),
        keras.layers.Dense(32, activation="tanh"),
        keras.layers.BatchNormalization(momentum=0.9),
        keras.layers.Dropout(0.2, seed=dropout_seed),
        keras.layers.Dense(10, activation="softmax"),
    ]
    model = keras.Sequential(layers)
    model.compile(keras.optimizers.Adam(RATE), "sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def train(model, site):
    model.fit(*examples(site), batch_size=BATCH, shuffle=False, verbose=0)


def weights(model):
    return {each.path: each.value for each in model.weights}


def federated(group, site):
    model = build(dropout_seed=site)
    model.optimizer.build(model.trainable_variables)
    with group as entered:
        for round in entered.rounds(model, ROUNDS, local=[model.optimizer]):
            train(model, site)
            round.average(weight=SIZES[site])
    return weights(model)


def by_hand(site):
    model = build(dropout_seed=site)
    return weights(model), lambda: train(model, site)
