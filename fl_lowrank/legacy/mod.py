"""Lets a mod serve the messages of a legacy ``ClientApp``.

Flower puts the fields of a ``FitIns`` into records named ``fitins.parameters`` and
``fitins.config``, and likewise for other instructions and for results.
"""

import re
from copy import copy, deepcopy
from logging import WARNING

from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)

from ..errors import WireError
from ..flower.conversions import views_of
from ..flower.internals import (
    NUMPY,
    ClientAppCallable,
    Mod,
    calling_frames,
    is_secure_aggregation,
    log,
    make_message,
    owner_of,
)
from ..flower.npy import read_array
from ..limits import read_excess
from ..wire.requests import MASKING_KEY, REFUSAL_KEY, REQUEST_KEY, STYPE, Request
from . import masked, wire
from .arrays import to_record, to_tensors
from .windows import Plan

#: Flower's status codes: success, and those that reject ``fit`` and ``evaluate``.
_OK, _FAILED = 0, {"fit": 3, "evaluate": 4}
#: Modules of Flower's mods that read the model in a legacy message.
_READS_MODEL = re.compile(r"flwr\.(compat\.)?client\.mod\..*(dp_mod|secagg)")
_UNREADABLE = (
    "expected a result in which the arrays of personal= can be identified, found "
    "parameters that are no NumPy arrays, so nothing was sent; return all arrays as "
    "ndarrays_to_parameters(arrays), in the received order"
)


def serve(
    answer: Mod, message: Message, context: Context, app: ClientAppCallable
) -> Message:
    """Answer a legacy message; one without a request reaches the app unchanged.

    Parameters
    ----------
    answer : callable
        The mod's handler for messages of the Message API.
    message, context, app
        The arguments with which Flower has called the mod.
    """
    content = message.content
    if REQUEST_KEY in content.config_records.get("getpropertiesins.config", ()):
        return _register(answer, message, context, app)
    for task in _FAILED:
        record = content.array_records.get(f"{task}ins.parameters")
        if record and wire.holds_request(to_tensors(record), _type_of(record)):
            return _serve_request(task, answer, message, context, app)
    tasks = [task for task in _FAILED if f"{task}ins.config" in content]
    is_masked = is_secure_aggregation(content)
    reply = answer(message, context, app)
    reason = str(reply.error.reason) if reply.has_error() else ""
    if tasks and not is_masked and read_excess(reason):
        return _reject(tasks[0], message, reason)
    return reply


def fetch_parameters(
    message: Message, context: Context, app: ClientAppCallable
) -> ArrayRecord:
    """Call the app's ``get_parameters`` as Flower does; empty if the app has none.

    The app gets a copy of its state, since plain Flower may never make this call.
    """
    metadata = copy(message.metadata)
    metadata.message_type = "get_parameters"
    content = RecordDict({"getparametersins.config": ConfigRecord()})
    reply = app(make_message(metadata=metadata, content=content), deepcopy(context))
    record = reply.content.array_records["getparametersres.parameters"]
    return to_record(to_tensors(record), _type_of(record)) or ArrayRecord()


def _register(
    answer: Mod, message: Message, context: Context, app: ClientAppCallable
) -> Message:
    """Return the mod's registration as the client's properties, or its omitted bits."""
    config = message.content.config_records["getpropertiesins.config"]
    if (blocker := _find_blocking_mod()) is not None:
        reason = (
            f"{blocker} comes before the compression and cannot read compressed "
            "models, so the client takes part uncompressed. Put the compression first, "
            "which CompressedClient cannot do: write ClientApp(client_fn, "
            "mods=[CompressionMod(), ...])"
        )
        log(WARNING, "CompressionMod: %s", reason)
        properties = ConfigRecord({REFUSAL_KEY: reason})
    elif (reply := answer(message, context, app)).has_error():
        properties = ConfigRecord({REFUSAL_KEY: str(reply.error.reason)})
    else:
        properties = reply.content.config_records[REQUEST_KEY]
    if MASKING_KEY in properties:
        wanted = config.get(masked.OMITTED_BITS_KEY)
        try:
            bits = masked.select_omitted(properties[MASKING_KEY], wanted)
            properties = ConfigRecord({masked.OMITTED_BITS_KEY: bits})
        except WireError as error:
            properties = ConfigRecord({REFUSAL_KEY: str(error)})
    content = RecordDict(
        {
            "getpropertiesres.properties": properties,
            "getpropertiesres.status": _status(_OK, "Success"),
        }
    )
    return Message(content, reply_to=message)


def _find_blocking_mod() -> str | None:
    """Name a privacy mod of Flower that has passed this message on to us.

    This only saves a failed call. If such a mod is overlooked, it raises on the first
    request, and the server repeats that call uncompressed.
    """
    for frame in calling_frames():
        owner = type(owner_of(frame))
        if any(_READS_MODEL.match(cls.__module__) for cls in owner.__mro__):
            return owner.__name__
        if _READS_MODEL.match(str(frame.f_globals.get("__name__"))):
            return frame.f_code.co_name
    return None


def _serve_request(
    task: str, answer: Mod, message: Message, context: Context, app: ClientAppCallable
) -> Message:
    """Translate a request for the mod, and the mod's calls for the app."""
    ins, res, original = f"{task}ins", f"{task}res", message.content
    try:
        record = original.array_records[f"{ins}.parameters"]
        request, model = wire.unpack_request(to_tensors(record), _type_of(record))
        plan = _read_plan(original)
    except WireError as error:
        log(WARNING, "CompressionMod: %s", error)
        return _reject(task, message, str(error))
    is_masked = task == "fit" and is_secure_aggregation(original)
    results: list[Message] = []

    def call_app(restored: Message, context: Context) -> Message:
        model = restored.content.array_records["arrays"]
        records = {f"{ins}.parameters": _unnamed(to_tensors(model), NUMPY)}
        content = RecordDict({**original, **records})
        content.pop(masked.PLAN_KEY, None)
        result = app(_with_content(message, content), context)
        results.append(result)
        if result.has_error():
            return result
        if is_masked:
            kept = _compress_masked_result(result.content, plan, model)
            return Message(kept, reply_to=restored)
        return Message(_translate_result(res, result.content, model), reply_to=restored)

    config = ConfigRecord({**original.config_records[f"{ins}.config"]})
    config[REQUEST_KEY] = request
    content = RecordDict({"arrays": model, "config": config})
    if is_masked:
        content[MASKING_KEY] = ConfigRecord()
    reply = answer(_with_content(message, content), context, call_app)
    if reply.has_error():  # the app's own error, or else the mod's
        is_of_app = results and reply is results[-1]
        return reply if is_of_app else _reject(task, message, str(reply.error.reason))
    if REQUEST_KEY in reply.content.config_records:
        refusal = reply.content.config_records[REQUEST_KEY].get(REFUSAL_KEY)
        return _reject(task, message, str(refusal or "it asks for no task"))
    for record in reply.content.array_records.values():
        if _type_of(record) == STYPE:
            results[-1].content[f"{res}.parameters"] = _unnamed(
                to_tensors(record), STYPE
            )
            return results[-1]
    if Request.unpack(request).personal:
        return _withhold_parameters(task, message, results[-1])
    return results[-1]


def _withhold_parameters(task: str, message: Message, result: Message) -> Message:
    """Keep back parameters that the mod has not read, as some may be personal."""
    content, key = result.content, f"{task}res.parameters"
    if key not in content or not any(to_tensors(content.array_records[key])):
        return result
    if content.config_records[f"{task}res.status"]["code"] != _OK:
        content[key] = ArrayRecord()
        return result
    log(WARNING, "CompressionMod: %s", _UNREADABLE)
    return _reject(task, message, _UNREADABLE)


def _read_plan(content: RecordDict) -> Plan | None:
    """Return a message's plan for masked arrays; raise `WireError` if it is damaged."""
    record = content.config_records.get(masked.PLAN_KEY)
    return None if record is None else masked.unpack_plan(record.get(masked.PLAN_KEY))


def _compress_masked_result(
    result: RecordDict, plan: Plan | None, model: ArrayRecord
) -> RecordDict:
    """Compress a result in place, if it is masked; return what the mod must keep."""
    if plan is None:
        return RecordDict()
    omitted = masked.compress_reply(result, plan, list(views_of(model).values()))
    if omitted is None:
        return RecordDict()
    return RecordDict({MASKING_KEY: ConfigRecord({MASKING_KEY: omitted})})


def _translate_result(res: str, result: RecordDict, model: ArrayRecord) -> RecordDict:
    """Return what the mod needs of a result; omit arrays that it cannot compress."""
    examples = result.metric_records[f"{res}.num_examples"]["num_examples"]
    content = RecordDict({"metrics": MetricRecord({"num-examples": examples})})
    record = result.array_records.get(f"{res}.parameters")
    is_ok = result.config_records[f"{res}.status"]["code"] == _OK
    if record and is_ok:
        trained = _read_trained(record, list(model))
        if trained:
            content["arrays"] = trained
    return content


def _read_trained(record: ArrayRecord, names: list[str]) -> ArrayRecord | None:
    """Return the app's arrays; None if they are damaged, which the server reports."""
    tensors = to_tensors(record)
    try:
        for data in tensors:
            read_array(data)
    except WireError:
        return None
    return to_record(tensors, _type_of(record), names)


def _reject(task: str, message: Message, reason: str) -> Message:
    """Return a result that Flower counts as a failure, without raising an exception.

    An exception would end the process of a client that uses ``start_client``.
    """
    res = f"{task}res"
    content = RecordDict(
        {
            f"{res}.status": _status(_FAILED[task], wire.REJECTED + reason),
            f"{res}.num_examples": MetricRecord({"num_examples": 0}),
            f"{res}.metrics": ConfigRecord(),
        }
    )
    if task == "fit":
        content[f"{res}.parameters"] = ArrayRecord()
    else:
        content[f"{res}.loss"] = MetricRecord({"loss": 0.0})
    return Message(content, reply_to=message)


def _type_of(record: ArrayRecord) -> str:
    """Return the ``tensor_type`` of the ``Parameters`` in a record."""
    return next((array.stype for array in record.values()), "")


def _status(code: int, text: str) -> ConfigRecord:
    return ConfigRecord({"code": code, "message": text})


def _unnamed(tensors: list[bytes], tensor_type: str) -> ArrayRecord:
    """Return tensors in the record that Flower makes of ``Parameters``."""
    arrays = (Array("", (), tensor_type, data) for data in tensors)
    return ArrayRecord({str(i): array for i, array in enumerate(arrays)})


def _with_content(message: Message, content: RecordDict) -> Message:
    message = copy(message)
    message.content = content
    return message
