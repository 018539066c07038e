"""Flower's server and clients for topology_cost.py and lines/: FedAvg over gRPC with TLS, plain or with SecAgg+.

They use `start_server` and `start_client`, Flower's cheapest deployment, since a SuperNode starts a process for each
message. These know only fit instructions, so each message of Flower's SecAgg+ travels inside one. Nothing is saved.
"""

import socket
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING

import torch
from flwr.app import Context, Message, RecordDict
from flwr.client import Client, NumPyClient, start_client
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import Code, FitIns, FitRes, NDArrays, Parameters, Status
from flwr.common.serde import message_from_proto, message_to_proto
from flwr.proto import message_pb2
from flwr.server import History, LegacyContext, Server, ServerConfig, SimpleClientManager, start_server
from flwr.server.client_proxy import ClientProxy
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.supercore.task_identity import TaskIdentity

from tests.link import certificates

if TYPE_CHECKING:
    from tests.benchmarks.topology_cost import Job
    from tests.benchmarks.topology_nodes import Trainer

_ROWS = 1000  # of each site; SecAgg+ uses its whole range of integers at this weight
_RUN = 1  # also the ids of the task, and of the server's node
_LONGEST_MESSAGE = 2**31 - 1  # bytes; the limit of gRPC


def _wrapped(message: Message) -> Parameters:
    return Parameters([message_to_proto(message).SerializeToString()], "protobuf")


def _unwrapped(parameters: Parameters) -> Message:
    """Empties `parameters`, so that the wrapping adds little to Flower's memory."""
    return message_from_proto(message_pb2.Message.FromString(parameters.tensors.pop()))


def _new_context() -> Context:
    return Context(run_id=_RUN, node_id=_RUN, node_config={}, state=RecordDict(), run_config={})


class _TrainingClient(NumPyClient):
    def __init__(self, trainer: Trainer, trainings: int) -> None:
        self._trainer = trainer
        self._left = trainings
        self._tensors = list(trainer.model.state_dict().values())

    def get_parameters(self, config: object) -> NDArrays:
        return [tensor.numpy() for tensor in self._tensors]

    def fit(self, parameters: NDArrays, config: object) -> tuple[NDArrays, int, dict[str, float]]:
        for tensor, array in zip(self._tensors, parameters, strict=True):
            tensor.copy_(torch.from_numpy(array))
        self._left -= 1
        if not self._left:  # a client never gets the last mean
            self._trainer.check()
        self._trainer.train()
        return self.get_parameters(config), _ROWS, {}


class _AppClient(Client):
    """Hands the messages of a `_FitGrid` to a client app with SecAgg+."""

    def __init__(self, inner: Client) -> None:
        self._app = ClientApp(lambda context: inner, mods=[secaggplus_mod])
        self._context = _new_context()

    def fit(self, ins: FitIns) -> FitRes:
        answer = self._app(_unwrapped(ins.parameters), self._context)
        return FitRes(Status(Code.OK, "answered"), _wrapped(answer), num_examples=0, metrics={})


class _FitGrid:
    """The part of Flower's `Grid` that its workflows use."""

    run = SimpleNamespace(run_id=_RUN)

    def __init__(self, clients: Iterable[ClientProxy]) -> None:
        self._clients = dict(enumerate(clients, start=_RUN + 1))

    def get_node_ids(self) -> list[int]:
        return list(self._clients)

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        with ThreadPoolExecutor(len(self._clients)) as pool:
            return list(pool.map(self._exchange, messages))

    def _exchange(self, message: Message) -> Message:
        client = self._clients[message.metadata.dst_node_id]
        return _unwrapped(client.fit(FitIns(_wrapped(message), {}), timeout=None, group_id=None).parameters)


class _SecAggServer(Server):
    """Runs Flower's workflow in place of the plain rounds."""

    def fit(self, num_rounds: int, timeout: float | None) -> tuple[History, float]:
        sites = self.strategy.min_fit_clients
        grid = _FitGrid(self.client_manager().sample(sites))
        context = LegacyContext(_new_context(), ServerConfig(num_rounds), self.strategy)
        began = time.monotonic()
        DefaultWorkflow(SecAggPlusWorkflow(num_shares=sites, reconstruction_threshold=sites - 1))(grid, context)
        return context.history, time.monotonic() - began


def serve(job: Job, address: str, *, has_tls: bool = True) -> None:
    """The certificate is for 127.0.0.1, so another address needs `has_tls=False`."""
    keys = (certificates.CA.encode(), certificates.CERTIFICATE.encode(), certificates.KEY.encode())
    TaskIdentity.run_id = TaskIdentity.task_id = TaskIdentity.node_id = _RUN  # a new message takes its ids from there
    strategy = FedAvg(fraction_evaluate=0.0, min_fit_clients=job.sites, min_available_clients=job.sites)
    kind = _SecAggServer if job.program == "secagg" else Server
    start_server(
        server_address=address,
        server=kind(client_manager=SimpleClientManager(), strategy=strategy),
        config=ServerConfig(job.trainings),
        grpc_max_message_length=_LONGEST_MESSAGE,
        certificates=keys if has_tls else None,
    )


def take_part(job: Job, address: str, trainer: Trainer, *, has_tls: bool = True) -> None:
    client = _TrainingClient(trainer, job.trainings).to_client()
    _await_server(address)
    start_client(
        server_address=address,
        client=_AppClient(client) if job.program == "secagg" else client,
        grpc_max_message_length=_LONGEST_MESSAGE,
        root_certificates=certificates.CA.encode() if has_tls else None,
    )


def _await_server(address: str) -> None:
    """Flower's client fails if the port is still closed."""
    host, port = address.split(":")
    while True:
        with suppress(ConnectionRefusedError), socket.create_connection((host, int(port))):
            return
        time.sleep(0.1)
