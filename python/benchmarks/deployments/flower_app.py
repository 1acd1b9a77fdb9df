"""The Flower app: the built-in FedAvg strategy, and a client that uses the Message API."""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, cast

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from deployments import job

server = ServerApp()
client = ClientApp()


class PollingGrid:
    """Polls for replies more often than Flower, which sleeps for 1 to 3 s, depending on its version."""

    def __init__(self, grid: Grid, poll_seconds: float) -> None:
        self._grid = grid
        self._poll_seconds = poll_seconds

    def __getattr__(self, name: str) -> Any:
        return getattr(self._grid, name)

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        return self.pull_messages(self._grid.push_messages(messages))

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Waits for every reply. The benchmark has its own timeout."""
        sent = list(message_ids)
        replies: dict[str, Message] = {}
        while missing := [message_id for message_id in sent if message_id not in replies]:
            time.sleep(self._poll_seconds)
            replies |= {reply.metadata.reply_to_message_id: reply for reply in self._grid.pull_messages(missing)}
        return list(replies.values())


@server.main()
def run_strategy(grid: Grid, context: Context) -> None:
    rounds, folder = int(context.run_config["rounds"]), Path(str(context.run_config["folder"]))
    if poll_seconds := float(context.run_config["poll-seconds"]):
        grid = cast(Grid, PollingGrid(grid, poll_seconds))

    def report_round(number: int, arrays: ArrayRecord) -> None:
        if number == rounds:
            torch.save(arrays.to_torch_state_dict(), folder / "final.pt")
        if number > 0:
            (folder / "events").write_text("round finished\n")

    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=job.CLIENTS, min_available_nodes=job.CLIENTS)
    strategy.start(grid, ArrayRecord(job.Net().state_dict()), rounds, evaluate_fn=report_round)


@client.train()
def train(message: Message, context: Context) -> Message:
    weights = message.content.array_records["arrays"].to_torch_state_dict()
    trained = job.train(job.Net(), weights, job.make_data(int(context.node_config["client"])))
    content = RecordDict({"arrays": ArrayRecord(trained), "metrics": MetricRecord({"num-examples": job.EXAMPLES})})
    return Message(content, reply_to=message)
