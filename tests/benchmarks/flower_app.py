"""The app of the benchmark in flower.py. It uses only Flower's interface."""

import json
import os
import time
from functools import cache
from itertools import pairwise
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from sklearn.datasets import load_digits

client, server = ClientApp(), ServerApp()


@cache
def digits():
    images, classes = load_digits(return_X_y=True)
    return images / 16, classes


def own_rows(context):
    rows = slice(int(context.node_config["partition-id"]), None, int(context.node_config["num-partitions"]))
    return tuple(each[rows] for each in digits())


@client.train()
def train(message, context):
    (x, y), [weights] = own_rows(context), message.content["arrays"].to_numpy_ndarrays()
    for _ in range(5):
        odds = np.exp(x @ weights)
        weights = weights - 0.5 * x.T @ (odds / odds.sum(1, keepdims=True) - np.eye(10)[y]) / len(x)
    content = RecordDict({"arrays": ArrayRecord([weights]), "metrics": MetricRecord({"num-examples": len(x)})})
    return Message(content, reply_to=message)


@client.evaluate()
def evaluate(message, context):
    (x, y), [weights] = own_rows(context), message.content["arrays"].to_numpy_ndarrays()
    metrics = MetricRecord({"num-examples": len(x), "accuracy": float(((x @ weights).argmax(1) == y).mean())})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


@server.main()
def main(grid, context):
    size, ends = json.loads(os.environ["BENCHMARK"]), []
    strategy = FedAvg(min_train_nodes=size["nodes"], min_available_nodes=size["nodes"])
    start = ArrayRecord([np.zeros((64, 10))])
    result = strategy.start(grid, start, size["rounds"], evaluate_fn=lambda *_: ends.append(time.perf_counter()))
    seconds = [after - before for before, after in pairwise(ends)]
    model = result.arrays.to_numpy_ndarrays()[0].ravel().tolist()
    Path("result.json").write_text(json.dumps({"seconds": seconds, "model": model}))
