"""A client in Flower's newest style: functions over messages with records."""

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from sklearn.datasets import load_digits
from torch import nn

app = ClientApp()


def load(message: Message, context: Context):
    place = context.node_config
    images, classes = load_digits(return_X_y=True)
    mine = slice(place["partition-id"], None, place["num-partitions"])
    net = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    net.load_state_dict(message.content["arrays"].to_torch_state_dict())
    return net, torch.tensor(images[mine] / 16, dtype=torch.float32), torch.tensor(classes[mine])


@app.train()
def train(message: Message, context: Context) -> Message:
    net, x, y = load(message, context)
    optimizer = torch.optim.SGD(net.parameters(), lr=message.content["config"]["lr"])
    for _ in range(context.run_config.get("local-epochs", 5)):
        loss = nn.functional.cross_entropy(net(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    seen = context.state.setdefault("rounds", MetricRecord({"seen": 0}))
    seen["seen"] += 1
    metrics = MetricRecord({"train_loss": loss.item(), "num-examples": len(x), "seen": seen["seen"]})
    return Message(RecordDict({"arrays": ArrayRecord(net.state_dict()), "metrics": metrics}), reply_to=message)


@app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    net, x, y = load(message, context)
    with torch.no_grad():
        outputs = net(x)
    found = {
        "eval_loss": nn.functional.cross_entropy(outputs, y).item(),
        "eval_acc": (outputs.argmax(1) == y).double().mean().item(),
        "num-examples": len(x),
    }
    return Message(RecordDict({"metrics": MetricRecord(found)}), reply_to=message)
