"""The training as a Flower app with SecAgg+. Ray's workers import this module once, and keep its data."""

from pathlib import Path

import torch
from flwr.client import ClientApp, NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerApp, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.simulation import run_simulation

from tests.benchmarks.scripts.training import loss, new_model, train

_CORES = 2  # also on a larger host, where more workers would take more memory


def arrays_of(model):
    return [tensor.numpy() for tensor in model.state_dict().values()]


def model_of(arrays):
    model = new_model()
    model.load_state_dict(dict(zip(model.state_dict(), map(torch.as_tensor, arrays), strict=True)))
    return model


class Client(NumPyClient):
    def __init__(self, node_config):
        self.index, self.size = int(node_config["partition-id"]), int(node_config["num-partitions"])

    def fit(self, parameters, config):
        model = model_of(parameters)
        rows = train(model, self.index, self.size, config["round"])
        return arrays_of(model), rows, {}


def client_of(context):
    return Client(context.node_config).to_client()


def simulate(nodes, rounds, shares, threshold, result):
    """Run the app, and write the final loss into the file `result`."""

    def evaluate(round, arrays, _config):
        if round == rounds:
            Path(result).write_text(str(loss(model_of(arrays))))

    server = ServerApp()

    @server.main()
    def serve(grid, context):
        strategy = FedAvg(
            fraction_evaluate=0.0,
            min_fit_clients=nodes,
            min_available_clients=nodes,
            accept_failures=False,
            initial_parameters=ndarrays_to_parameters(arrays_of(new_model())),
            on_fit_config_fn=lambda round: {"round": round - 1},  # a group counts from 0
            evaluate_fn=evaluate,
        )
        workflow = DefaultWorkflow(SecAggPlusWorkflow(shares, threshold))
        workflow(grid, LegacyContext(context, ServerConfig(rounds), strategy))

    ray = {"num_cpus": _CORES, "num_gpus": 0, "include_dashboard": False, "object_store_memory": 200 * 2**20}
    backend = {"client_resources": {"num_cpus": 1, "num_gpus": 0}, "init_args": ray}
    run_simulation(server, ClientApp(client_of, mods=[secaggplus_mod]), nodes, backend_config=backend)
