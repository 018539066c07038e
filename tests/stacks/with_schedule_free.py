"""A schedule-free optimizer. It keeps a second sequence of weights, towards which each step pulls the model."""

from schedulefree import AdamWScheduleFree

from tests.stacks.digits import RATE, ROUNDS, SIZES, Classifier, train_classifier


def train(model, optimizer, site, copies_weights):
    if copies_weights:
        for parameter, state in optimizer.state.items():
            if "z" in state:
                state["z"].copy_(parameter.detach())
    optimizer.train()
    train_classifier(model, optimizer, site)
    optimizer.eval()


def federated(group, site, copies_weights=False):
    model = Classifier()
    optimizer = AdamWScheduleFree(model.parameters(), RATE)
    with group as entered:
        for round in entered.rounds(model, ROUNDS):
            train(model, optimizer, site, copies_weights)
            round.average(weight=SIZES[site])
    return model.state_dict()


def by_hand(site, copies_weights):
    model = Classifier()
    optimizer = AdamWScheduleFree(model.parameters(), RATE)
    return model.state_dict(), lambda: train(model, optimizer, site, copies_weights)
