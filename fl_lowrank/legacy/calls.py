"""Compresses the instructions of a legacy strategy, and decompresses the results."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from itertools import count
from logging import WARNING
from threading import RLock
from typing import TYPE_CHECKING, Any

from flwr.app import (
    DEFAULT_TTL,
    ArrayRecord,
    ConfigRecord,
    Error,
    Message,
    Metadata,
    MetricRecord,
    RecordDict,
)
from flwr.common import Code, Parameters
from flwr.server.client_manager import ClientManager
from flwr.server.client_proxy import ClientProxy

from ..default_device import cpu_by_default
from ..downlink.server import Downlink
from ..errors import ProtocolError
from ..flower.arrays import wrap_bytes_in_record
from ..flower.internals import NUMPY, ErrorCode, log, make_message
from ..model.exact_arrays import explicitly_matched
from ..wire.requests import REQUEST_KEY, STYPE
from . import wire
from .arrays import ModelNamer, index_patterns, resolve_indices, to_record, to_tensors
from .register import node_id_of, register_clients

if TYPE_CHECKING:
    from strategies.ledger import Purpose
    from strategies.run import Run

_NOT_NUMERIC = (
    "%s: the parameters are not numeric NumPy arrays, so they are sent uncompressed"
)
_APPENDED = (
    "%s: the server sends more arrays than the %s of the initial model. The additional "
    "arrays may be control variates, so they are sent losslessly; to compress one, "
    "name its index in a rule of uplink="
)
_UNKNOWN = "Compressed: discarded a late result whose request is no longer known"


class Call:
    """One instruction to a client. Flower's ``Server`` uses it as the client's proxy.

    The call sees the result when it arrives, so a custom ``Server`` can read full
    parameters even before ``aggregate_fit``.

    Attributes
    ----------
    proxy : ClientProxy
        The real proxy, whose attributes the call shares.
    message : Message
        The instruction, as the protocol knows it.
    result : FitRes or EvaluateRes, optional
        The client's result.
    is_running, has_ended : bool
        Whether the server is waiting for the client, and whether it has stopped.
    rejection : str
        The reason why the result cannot be used; empty if it can.
    """

    def __init__(
        self, proxy: ClientProxy, message: Message, settle: Callable[[], None]
    ) -> None:
        self.proxy, self.message, self._settle = proxy, message, settle
        self.result: Any = None
        self.is_running = self.has_ended = False
        self.rejection = ""

    def __getattr__(self, name: str) -> Any:
        if name == "proxy" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.proxy, name)

    @property  # type: ignore[misc]  # read-only: isinstance() sees the proxy's class
    def __class__(self) -> type:
        return self.proxy.__class__

    def __eq__(self, other: object) -> bool:
        return self.proxy == (other.proxy if isinstance(other, Call) else other)

    def __hash__(self) -> int:
        return hash(self.proxy)

    def fit(self, *args: Any, **kwargs: Any) -> Any:
        """Let the client train."""
        return self._send(self.proxy.fit, args, kwargs)

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Let the client evaluate."""
        return self._send(self.proxy.evaluate, args, kwargs)

    def receive(self, result: Any) -> None:
        """Keep a result; reading its compressed parameters decompresses them."""
        if _is_compressed(result):
            result.parameters = _Compressed(result.parameters.tensors, self._settle)
        self.result, self.has_ended = result, True

    def _send(self, method: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        self.is_running = True
        try:
            self.receive(result := method(*args, **kwargs))
        finally:
            self.is_running, self.has_ended = False, True
        return result


class _Compressed(Parameters):
    """Compressed parameters, whose fields are filled when one of them is first read."""

    def __init__(self, tensors: Sequence[bytes], settle: Callable[[], None]) -> None:
        self.payload, self._settle = b"".join(tensors), settle

    def __getattr__(self, name: str) -> Any:
        if name not in ("tensors", "tensor_type"):
            raise AttributeError(name)
        self._settle()
        if name not in vars(self):
            raise ProtocolError(_UNKNOWN)
        return vars(self)[name]

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return Parameters, (self.tensors, self.tensor_type)


class Calls:
    """Translates between the legacy API and the protocol of one run.

    Parameters
    ----------
    run : Run
        The server state.
    """

    def __init__(self, run: Run) -> None:
        self.run = run
        uplink = run.settings.uplink
        is_lossy = uplink is not None and not uplink.is_lossless
        self.namer = ModelNamer(keeps_dtypes=is_lossy)
        self._num_model_arrays = 0  # in the initial model; 0 while that is unknown
        self._appended: set[str] = set()
        self._open: list[Call] = []
        self._ids, self._round, self._lock = count(1), 0, RLock()

    def read_model(self, parameters: Any) -> ArrayRecord:
        """Return parameters as a named model; empty if they cannot be compressed."""
        if not isinstance(parameters, Parameters) or not parameters.tensors:
            return ArrayRecord()
        record = to_record(parameters.tensors, parameters.tensor_type)
        if record is None:
            self.run.state.advice.warn_once(_NOT_NUMERIC)
            return ArrayRecord()
        return self.namer.name(record)

    def note_global_model(self, parameters: Any) -> None:
        """Count the arrays of the first global model, to recognize appended ones."""
        if not self._num_model_arrays and isinstance(parameters, Parameters):
            self._num_model_arrays = len(parameters.tensors)

    def begin(self, model: ArrayRecord) -> None:
        """Begin the run with its initial model, whose indices the settings refer to."""
        run_state = self.run.state
        if (uplink := run_state.uplink) is not None:
            exact = resolve_indices("exact", uplink.exact, model)
            personal = resolve_indices("personal", uplink.personal, model)
            run_state.uplink = replace(uplink, exact=exact, personal=personal)
        self.run.begin(model)
        self.run.log_settings()

    @cpu_by_default()
    def compress(
        self,
        instructions: Iterable[tuple[ClientProxy, Any]],
        purpose: Purpose,
        round_: int,
        clients: ClientManager | None,
    ) -> list[tuple[Any, Any]]:
        """Return the instructions with compressed models, and calls as proxies."""
        with self._lock:
            self._decompress_arrived()  # left over by a custom Server
            self._round, pairs = round_, list[tuple[Any, Any]](instructions)
            models: dict[tuple[int, ...], ArrayRecord] = {}  # most rounds have one
            calls: dict[int, Call] = {}
            for i, (proxy, ins) in enumerate(pairs):
                key = tuple(map(id, getattr(ins.parameters, "tensors", ())))
                if key not in models:
                    models[key] = self.read_model(ins.parameters)
                if models[key]:
                    proxy = proxy.proxy if isinstance(proxy, Call) else proxy
                    message = self._message(proxy, purpose, models[key], ins.config)
                    calls[i] = Call(proxy, message, self._decompress_arrived)
            if calls:
                self._attach_requests(list(calls.values()), purpose, clients)
            packed: dict[int, list[bytes]] = {}
            for i, call in calls.items():
                pairs[i] = call, self._instruction(call, pairs[i][1], packed)
            self._open += calls.values()
            return pairs

    @cpu_by_default()
    def decompress(self, results: list[Any], failures: list[Any]) -> None:
        """Restore the parameters and the real proxies, in place.

        A result that cannot be used moves to the ``failures``.
        """
        with self._lock:
            returned = [pair for pair in (*results, *failures) if type(pair) is tuple]
            by_cid = {call.cid: call for call in self._open if call.result is None}
            calls: dict[int, Call] = {}
            for proxy, result in returned:
                call = proxy if isinstance(proxy, Call) else by_cid.pop(proxy.cid, None)
                if call is not None:
                    calls[id(result)] = call
                    if call.result is None:  # a workflow has sent the instruction
                        call.receive(result)
            errors = [error for error in failures if isinstance(error, BaseException)]
            self._decompress_arrived(
                gives_up=True, error=errors[-1] if errors else None
            )
            failures[:] = [_with_real_proxy(failure) for failure in failures]
            usable = []
            for pair in results:
                reason = getattr(calls.get(id(pair[1])), "rejection", "")
                if not reason and _is_compressed(pair[1]):
                    log(WARNING, reason := _UNKNOWN)
                if reason:
                    failures.append(ProtocolError(reason))
                else:
                    usable.append(_with_real_proxy(pair))
            results[:] = usable

    def _message(
        self, proxy: ClientProxy, purpose: Purpose, model: ArrayRecord, config: Any
    ) -> Message:
        """Return an instruction as a message; of its config only the rate matters."""
        key, rates = self.run.settings.scale_key, ConfigRecord()
        for name in (key, "learning_rate", "learning-rate") if key == "lr" else (key,):
            with suppress(KeyError, TypeError, ValueError):
                rates.setdefault(key, float(config[name]))
        ids = str(next(self._ids)), 0, node_id_of(proxy), "", ""
        metadata = Metadata(0, *ids, time.time(), DEFAULT_TTL, purpose)
        content = RecordDict({"arrays": model, "config": rates})
        return make_message(metadata=metadata, content=content)

    def _attach_requests(
        self, calls: Sequence[Call], purpose: Purpose, clients: ClientManager | None
    ) -> None:
        run, run_state = self.run, self.run.state
        messages = [call.message for call in calls]
        if not run.has_begun:
            self.begin(messages[0].content.array_records["arrays"])
        for message in messages:
            self._keep_appended_exact(message.content.array_records["arrays"])
        connected = [] if clients is None else list(clients.all().values())
        if run_state.uplink is not None:
            register_clients(run, (call.proxy for call in calls), connected)
        wrapped, plain = list[Message](), list[Message]()
        for message in messages:
            is_wrapped = run_state.registry.is_registered(message.metadata.dst_node_id)
            (wrapped if is_wrapped else plain).append(message)
        if purpose == "train":
            run_state.evict_inactive(self._round - 1)
        if wrapped:
            model, num_nodes = (
                run.record_shared_model(wrapped),
                max(len(connected), len(calls)),
            )
            run.compress(wrapped, purpose, self._round, model, num_nodes)
        run_state.attach_requests(plain, purpose, self._round, compresses=False)

    def _keep_appended_exact(self, arrays: ArrayRecord) -> None:
        """Add the arrays that follow the global model's to ``exact``.

        SCAFFOLD appends its control variate, and clients return a delta in its place.
        Such a delta cannot be told from a new value. If it is compressed as one, the
        server's control variate drifts away from the mean of the clients' variates.
        """
        run_state, count = self.run.state, self._num_model_arrays
        if (uplink := run_state.uplink) is None or not 0 < count < len(arrays):
            return
        # Other names are those of BatchNorm statistics, which are lossless already.
        names = {name for name in list(arrays)[count:] if name.isdigit()}
        names -= self._appended
        self._appended |= names
        ruled = explicitly_matched(uplink.codecs[0].patterns, names)
        if added := index_patterns(names - ruled):
            run_state.uplink = replace(uplink, exact=(*uplink.exact, *added))
            if isinstance(run_state.downlink, Downlink):
                run_state.downlink.exact = run_state.uplink.exact
            if not uplink.is_lossless:
                run_state.advice.warn_once(_APPENDED, count)

    def _instruction(self, call: Call, ins: Any, packed: dict[int, list[bytes]]) -> Any:
        """Return a copy of ``ins`` that carries the call's request, if it has one."""
        content = call.message.content
        request = content.config_records["config"].get(REQUEST_KEY)
        if not isinstance(request, bytes):
            return ins
        model = content.array_records["arrays"]
        if id(model) not in packed:
            packed[id(model)] = wire.pack_model(model)
        client = self.run.state.registry.client_key(call.message.metadata.dst_node_id)
        tensors = wire.pack_request(client, request, packed[id(model)])
        ins = copy(ins)
        ins.parameters = Parameters(tensors, wire.REQUEST_TYPE)
        return ins

    @cpu_by_default()
    def _decompress_arrived(
        self, *, gives_up: bool = False, error: BaseException | None = None
    ) -> None:
        """Decompress the results that have arrived, together.

        A call that has ended without a result counts as lost, and as failed with
        ``error`` if there is one. With ``gives_up``, so does one that was never sent.
        """
        with self._lock:
            ended = {
                call.message.metadata.message_id: call
                for call in self._open
                if call.has_ended or (gives_up and not call.is_running)
            }
            self._open = [
                c for c in self._open if c.message.metadata.message_id not in ended
            ]
            replies = [_reply(call, error) for call in ended.values()]
            arrived = [reply for reply in replies if reply is not None]
            for reply in self.run.decompress(arrived, ended.keys(), self._round):
                call = ended[reply.metadata.reply_to_message_id]
                compressed = getattr(call.result, "parameters", None)
                if isinstance(compressed, _Compressed):
                    _restore(call, compressed, reply)


def _reply(call: Call, error: BaseException | None) -> Message | None:
    """Return the result of a call as a reply; None if it was lost without an error."""
    result, message = call.result, call.message
    if result is None:
        if error is None:
            return None
        code = ErrorCode.CLIENT_APP_RAISED_EXCEPTION
        return Message(Error(code, repr(error)[:1000]), reply_to=message)
    if result.status.code != Code.OK and result.status.message.startswith(
        wire.REJECTED
    ):
        log(WARNING, "Compressed: client %s: %.1000s", call.cid, result.status.message)
        code = ErrorCode.MOD_FAILED_PRECONDITION
        return Message(Error(code, result.status.message), reply_to=message)
    content, parameters = RecordDict(), getattr(result, "parameters", None)
    content["metrics"] = MetricRecord({"num-examples": float(result.num_examples)})
    if isinstance(parameters, _Compressed):
        content["arrays"] = wrap_bytes_in_record(parameters.payload)
    elif isinstance(parameters, Parameters):  # for the ledger
        record = to_record(parameters.tensors, parameters.tensor_type)
        content["arrays"] = record or ArrayRecord()
    return Message(content, reply_to=message)


def _restore(call: Call, compressed: _Compressed, reply: Message) -> None:
    """Give a call's result its decompressed parameters, or none if it is rejected."""
    tensors = list[bytes]()
    if reply.has_error():
        call.rejection = f"Compressed: client {call.cid}: {reply.error.reason}"
    else:
        tensors = [
            t for r in reply.content.array_records.values() for t in to_tensors(r)
        ]
    vars(compressed).update(tensors=tensors, tensor_type=NUMPY)
    call.result.parameters = Parameters(tensors, NUMPY)


def _is_compressed(result: Any) -> bool:
    parameters = getattr(result, "parameters", None)
    if isinstance(parameters, _Compressed):
        return "tensors" not in vars(parameters)
    return getattr(parameters, "tensor_type", None) == STYPE


def _with_real_proxy(pair: Any) -> Any:
    if type(pair) is tuple and isinstance(pair[0], Call):
        return pair[0].proxy, *pair[1:]
    return pair
