"""A PyTorch client in the usual style: `get_weights`, `set_weights`, a NumPyClient and `client_fn`."""

from collections import OrderedDict

import torch
from flwr.app import Context
from flwr.client import ClientApp, NumPyClient
from sklearn.datasets import load_digits
from torch import nn


def get_weights(net):
    return [value.cpu().numpy() for value in net.state_dict().values()]


def set_weights(net, parameters):
    state = OrderedDict((name, torch.tensor(value)) for name, value in zip(net.state_dict(), parameters, strict=True))
    net.load_state_dict(state, strict=True)


class DigitsClient(NumPyClient):
    def __init__(self, partition, partitions, epochs):
        images, classes = load_digits(return_X_y=True)
        self.x = torch.tensor(images[partition::partitions] / 16, dtype=torch.float32)
        self.y = torch.tensor(classes[partition::partitions])
        self.net = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
        self.epochs = epochs

    def fit(self, parameters, config):
        set_weights(self.net, parameters)
        optimizer = torch.optim.SGD(self.net.parameters(), lr=config["lr"])
        for _ in range(self.epochs):
            loss = nn.functional.cross_entropy(self.net(self.x), self.y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        return get_weights(self.net), len(self.x), {"train_loss": loss.item()}

    def evaluate(self, parameters, config):
        set_weights(self.net, parameters)
        with torch.no_grad():
            outputs = self.net(self.x)
        loss = nn.functional.cross_entropy(outputs, self.y).item()
        return loss, len(self.x), {"accuracy": (outputs.argmax(1) == self.y).double().mean().item()}


def client_fn(context: Context):
    place = context.node_config
    return DigitsClient(
        place["partition-id"], place["num-partitions"], context.run_config.get("local-epochs", 5)
    ).to_client()


app = ClientApp(client_fn=client_fn)
