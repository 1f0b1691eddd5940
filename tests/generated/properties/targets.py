"""Targets: a message has the error and the size that its spec string asks for.

The manual's exceptions, such as lossless arrays and large updates, do not arise with
ordinary weights. So these properties check only such apps, and exempt no array.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from fl_lowrank.defaults import MOMENTUM_DOWNLINK, MOMENTUM_UPLINK, PRESETS
from fl_lowrank.parsing.scheduled import parse_scheduled
from tests.generated.app import OPTIMIZERS, App
from tests.generated.behaviors import Model, create_model, to_real
from tests.generated.properties.compare import FRAMING_BYTES, require
from tests.generated.properties.conservation import read_state
from tests.generated.properties.history import Turn, list_turns
from tests.generated.record import Call, Record

#: A sender that searches for its step comes at least this close to the error target.
_MIN_ERROR_SHARE = 0.75
#: The factor by which the mean of a short run may miss a target that holds on average.
_AVERAGE_SLACK = 1.25
#: The strictest error target, which also limits the precision of a first message.
_MIN_NMSE = 1e-6


class Target(NamedTuple):
    """The parameters of ``waterfill``; 0 for those that are not set."""

    nmse: float = 0.0
    ratio: float = 0.0
    num_bytes: int = 0

    def compute_size(self, app: App) -> float:
        """Return the size target, which stays if FedAdam widens the arrays."""
        size = self.ratio * _count_bytes(app)
        return max(size, 1000) if self.ratio else self.num_bytes


def _count_bytes(app: App) -> int:
    return sum(np.prod(a.shape) * np.dtype(a.dtype).itemsize for a in app.arrays)


TARGETS = {
    "waterfill(nmse=0.02)": Target(nmse=0.02),
    "waterfill(bytes=2500)": Target(num_bytes=2500),
    "waterfill(ratio=0.1)": Target(ratio=0.1),
    "waterfill(ratio=0.03, nmse=0.3)": Target(nmse=0.3, ratio=0.03),
}


class Measurement(NamedTuple):
    """The error and the bytes of a message, and their targets."""

    nmse: float
    wanted_nmse: float
    size: float
    wanted_size: float


def compute_distance(a: Model, b: Model) -> float:
    """Return the squared distance of two models."""
    return sum(float(np.sum((to_real(a[i]) - b[i]) ** 2)) for i in a)


def _check_messages(
    messages: Sequence[Measurement], link: str, where: object, slack: float = 1.001
) -> Iterator[str]:
    """Check that messages meet each target on average, and one of them narrowly."""
    errors, wanted_errors, sizes, wanted_sizes = np.transpose(messages)
    where = f"{where}: {Measurement(*np.mean(messages, 0).round(5).tolist())}"
    narrow = []
    if wanted_errors.all():
        share = np.mean(errors / wanted_errors)
        require(share <= slack, f"the {link} misses its error target", where)
        narrow += [f"{link} error"] * bool(slack * share >= _MIN_ERROR_SHARE)
    if wanted := wanted_sizes.mean():
        size = sizes.mean()
        # A message is smaller if little but rounding error is left to send: less than
        # the strictest nmse that a spec string can ask for.
        is_full = slack * size >= 0.95 * wanted or errors.max() < _MIN_NMSE
        require(is_full, f"the {link} sends too little", where)
        narrow += [f"{link} size"] * bool(size <= slack * wanted + FRAMING_BYTES)
    require(narrow, f"the {link} sends too much", where)
    yield from narrow


def _find_uplink_target(app: App, round_: int) -> Target:
    """Return the spec's target, or that of the default compressor in this round."""
    if app.uplink != "auto":
        return TARGETS[app.uplink]
    is_strict = app.strategy in OPTIMIZERS or app.feedback == "plain"
    spec = MOMENTUM_UPLINK if is_strict else PRESETS[app.preset].uplink
    pairs = re.findall(r"(nmse|ratio)=([^,)]+)", parse_scheduled(spec).at(round_))
    target = Target(**{name: float(value) for name, value in pairs})
    if app.preset == "precise":
        target = target._replace(nmse=0.001)
    if app.preset != "compact" and not is_strict:
        size_floor = min(4000 / _count_bytes(app), 0.25)
        if app.preset == "precise":
            size_floor /= 0.95
        return target._replace(ratio=max(target.ratio, size_floor))
    return target


def _compute_exact_reply(app: App, turn: Turn) -> Model:
    """Return the reply that a lossless compressor would give, with the residual."""
    call, exact = turn.call, {}
    decay = 0.5 if "decay" in app.feedback else 1.0
    sent, received = map(call.apply_decays, (call.sent, call.received))
    for i, trained in call.trained.items():
        residual = decay * call.unit * read_state(turn.last, i)
        exact[i] = to_real(sent[i]) + trained - received[i] + residual
    return exact


def _undo_norm_limit(call: Call, exact: Model) -> Model:
    """Lengthen each array's update to its best fit; targets hold before the limit."""
    model = {}
    for i, x in call.decoded.items():
        found, wanted = (to_real(y) - call.sent[i] for y in (x, exact[i]))
        factor = np.vdot(found, wanted) / np.vdot(found, found) if found.any() else 1.0
        model[i] = call.sent[i] + max(factor, 1.0) * found
    return model


def check_uplink_targets(record: Record) -> Iterator[str]:
    """Each reply of round 1 meets the targets, and the whole run does on average."""
    app = record.app
    has_target = app.uplink in ("auto", *TARGETS) and not app.is_single_round
    if not (app.has_ordinary_weights and has_target) or app.is_stateful:
        return
    messages = []
    for turn in list_turns(record):
        call = turn.call
        if call.decoded is None:
            continue
        exact = _compute_exact_reply(app, turn)
        decoded = _undo_norm_limit(call, exact) if app.limits_norm else call.decoded
        error = compute_distance(exact, decoded)
        nmse = error / compute_distance(exact, call.apply_decays(call.sent))
        target = _find_uplink_target(app, call.round)
        size = target.compute_size(app)
        messages.append(Measurement(nmse, target.nmse, call.bytes_up, size))
        if call.round == 1 and app.front_end != "FedBuff":
            yield from _check_messages(messages[-1:], "uplink", call)
    if messages:
        yield from _check_messages(messages, "uplink", "whole run", _AVERAGE_SLACK)


def check_small_models(record: Record) -> Iterator[str]:
    """Updates in float64 are lossless up to 32,768 entries, and compressed beyond."""
    app = record.app
    in_float32 = tuple(replace(spec, dtype="float32") for spec in app.arrays)
    is_ordinary = replace(app, arrays=in_float32).has_ordinary_weights
    is_float64 = all(spec.dtype == "float64" for spec in app.arrays)
    has_auto = app.uplink == "auto" and not app.is_single_round
    if not (is_ordinary and is_float64 and has_auto) or app.is_stateful:
        return
    size = sum(np.prod(spec.shape) for spec in app.arrays)
    for turn in list_turns(record):
        call = turn.call
        if call.decoded is None:
            continue
        if app.has_lossless_auto:
            exact = _compute_exact_reply(app, turn)
            limit = 1e-24 * compute_distance(exact, call.sent)
            require(compute_distance(exact, call.decoded) <= limit, "lossy", call)
            require(call.bytes_up <= 8 * size + FRAMING_BYTES, "too large", call)
            if app.downlink == "auto":
                error = compute_distance(call.sent, call.received)
                require(error == 0.0, "a lossy model", call)
            yield "lossless in float64"
        else:
            require(call.bytes_up < 1.5 * size, "the preset is not used", call)
            yield "preset in float64"


def check_downlink_targets(record: Record) -> Iterator[str]:
    """While all clients are up to date, each delta meets the targets."""
    app = record.app
    if not (app.has_ordinary_weights and app.is_in_step and app.downlink in TARGETS):
        return
    if app.is_single_round:
        return
    target = TARGETS[app.downlink]
    last_calls: dict[int, Call] = {}
    for call in record.calls:
        last = last_calls.get(call.client)
        last_calls[call.client] = call
        if last is None or last.restored[0].dtype != call.restored[0].dtype:
            continue  # a first model, also after FedAdam has widened the arrays
        if not compute_distance(call.sent, last.sent):
            require(call.bytes_down <= FRAMING_BYTES, "a model is sent twice", call)
            yield "evaluated model"
            continue
        error = compute_distance(call.sent, call.restored)
        nmse = error / compute_distance(call.sent, last.restored)
        size = target.compute_size(app)
        message = Measurement(nmse, target.nmse, call.bytes_down, size)
        yield from _check_messages([message], "downlink", call)


def _compute_rms(a: Model, b: Model) -> float:
    return (compute_distance(a, b) / sum(x.size for x in a.values())) ** 0.5


def _list_changes(record: Record, call: Call, last: Call | None) -> list[float]:
    """Return by how much a round has moved the global model, and the client's own."""
    models = {0: create_model(record.app)} | record.models
    earlier = [x for round_, x in models.items() if round_ <= call.completed_rounds]
    changes = [*filter(None, map(_compute_rms, earlier, earlier[1:], strict=False))][
        -1:
    ]
    if last is not None:
        gap = max(call.completed_rounds - last.completed_rounds, 1)
        changes.append(_compute_rms(call.sent, last.sent) / gap)
    return changes


def _find_step_factor(app: App, version: int) -> float:
    """Return the largest step that the manual allows, relative to a round's change."""
    has_optimizer = app.strategy in OPTIMIZERS
    is_strict = has_optimizer and app.preset != "precise"
    spec = MOMENTUM_DOWNLINK if is_strict else PRESETS[app.preset].downlink
    (factor,) = re.findall(r"updates=([^,)]+)", parse_scheduled(spec).at(version))
    return float(factor) * (1.0 if has_optimizer else 1.5)


def check_default_downlink(record: Record) -> Iterator[str]:
    """Every client's model is within half a step, which follows the model's change.

    This bounds the root mean square of the error, whichever rounds a client has missed.
    """
    app = record.app
    if not (app.has_ordinary_weights and app.downlink in (True, "auto")):
        return
    last_calls: dict[int, Call] = {}
    new = {j.call for j in record.sent_jobs if any(x.is_first for x in j.arrivals)}
    for call in record.calls:
        last = last_calls.get(call.client)
        if last and last in new and last.completed_rounds == call.completed_rounds:
            new.add(call)  # it trains the first model, which it has evaluated
        changes = _list_changes(record, call, last)
        last_calls[call.client] = call
        # A client's step follows only its own models, of which a new one has had none.
        if any(changes) and (call not in new or app.own_models == "none"):
            step = max(changes) * _find_step_factor(app, call.completed_rounds + 1)
            error = _compute_rms(call.sent, call.restored)
            where = f"{call}: {error / step:.3g} steps"
            size = _compute_rms(call.sent, dict.fromkeys(call.sent, np.zeros(())))
            floor = _MIN_NMSE**0.5 * size if call in new else 0.0
            require(
                error <= max(step / 2.0, floor), "the default downlink is coarse", where
            )
            yield "default step"
