"""The project's ClientApp with an instrumented mod, for the deployment tests.

Each training request and reply is written to the node's folder. The client can pause at
two breakpoints, so that a test can kill it there.
"""

import os
import time
from pathlib import Path

import numpy as np
from flwr.app import ConfigRecord, Context, Message, MessageType
from flwr.clientapp import ClientApp

from fl_lowrank.clients import CompressionMod
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.wire.requests import REQUEST_KEY, TRAIN, Request
from simulations.client_app import evaluate_locally, local_gradient, train
from simulations.messages.connecting import report_partition


class WatchedMod(CompressionMod):
    """Records each training request and its reply.

    This is a subclass, because another mod before it would disable coalescing.
    """

    def pause_after_training(
        self, message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        if message.metadata.message_type == MessageType.QUERY:
            return call_next(message, context)
        round_ = _config_of(message).get("server-round", 0)
        reply = call_next(message, context)
        _pause_at("trained", round_)
        return reply

    def _handle_request(
        self, message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        if message.metadata.message_type == MessageType.QUERY:
            return super()._handle_request(message, context, call_next)
        config = _config_of(message)
        data = config[REQUEST_KEY]
        assert isinstance(data, bytes)
        request = Request.unpack(data)
        round_ = config.get("server-round", 0)
        reply = super()._handle_request(message, context, call_next)
        if request.purpose == TRAIN and not reply.has_error():
            (array,) = reply.content.array_records["arrays"].values()
            request_id = "-".join(f"{number:020}" for number in request.request_id)
            path = _folder() / f"{request_id}.npz"
            with path.with_suffix(".new").open("wb") as file:
                np.savez(
                    file,
                    request=np.frombuffer(data, np.uint8),
                    reply=np.frombuffer(array.data, np.uint8),
                    round=np.int64(round_),
                )
            path.with_suffix(".new").replace(path)
            _pause_at("saved", round_)
        return reply


def _folder() -> Path:
    return Path(os.environ["FL_LOWRANK_WATCH"])


def _config_of(message: Message) -> ConfigRecord:
    return next(iter(message.content.config_records.values()))


def _pause_at(place: str, round_: int) -> None:
    """Pause if the test has set this breakpoint, until the test removes it."""
    path = _folder() / place
    if not path.exists() or round_ < int(path.read_text()):
        return
    path.with_suffix(".new").write_text(str(os.getpid()))
    path.with_suffix(".new").replace(path.with_suffix(".reached"))
    while path.exists():
        time.sleep(0.05)


watched = WatchedMod(gradient=local_gradient)
app = ClientApp(mods=[watched, watched.pause_after_training])
app.train()(train)
app.evaluate()(evaluate_locally)
app.query()(report_partition)
