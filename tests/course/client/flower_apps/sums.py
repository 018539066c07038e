"""A whole app with a closed form: client p has p + 1 examples, and adds `step * (p + 1)` to the model in each round."""

import json
import os
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client, server = ClientApp(), ServerApp()


@client.train()
def train(message, context):
    size, config = context.node_config["partition-id"] + 1, context.run_config
    calls = context.state.setdefault("calls", MetricRecord({"count": 0}))
    calls["count"] += 1
    if context.node_config.get("dies-in") == message.content["config"]["server-round"]:
        os._exit(9)
    if config["fails"] in ("all", f"{size} in {message.content['config']['server-round']}"):
        raise KeyError("the secret row")
    [weights] = message.content["arrays"].to_numpy_ndarrays()
    metrics = MetricRecord({"num-examples": size, "calls": calls["count"], "train_loss": 1 / size})
    content = RecordDict({"arrays": ArrayRecord([weights + config["step"] * size]), "metrics": metrics})
    return Message(content, reply_to=message)


@server.main()
def main(grid, context):
    config = context.run_config
    if config["fails"] == "server":
        raise KeyError("the server's mistake")
    result = FedAvg(fraction_evaluate=0.0).start(grid, ArrayRecord([np.zeros(2)]), config["num-server-rounds"])
    Path("model.json").write_text(json.dumps([each.tolist() for each in result.arrays.to_numpy_ndarrays()]))
