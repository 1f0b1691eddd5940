"""What is known about the strategies that `Compressed` wraps."""

from __future__ import annotations

import math
from collections.abc import Iterator

from flwr.app import Message
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideAdaptiveClipping,
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideAdaptiveClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAdagrad,
    FedAdam,
    FedAvg,
    FedAvgM,
    FedXgbBagging,
    FedXgbCyclic,
    FedYogi,
    Strategy,
)

from fl_lowrank.compressors import F16, Identity
from fl_lowrank.errors import SettingError, WireError
from fl_lowrank.feedback import Feedback
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.types import Compressor

from ..diloco import DiLoCo

#: Aggregations that only use the weighted mean of the replies. Compared by identity,
#: since Krum, FedMedian and QFedAvg are subclasses of FedAvg.
LINEAR = tuple(
    cls.aggregate_train
    for cls in (FedAvg, FedAvgM, FedAdam, FedYogi, FedAdagrad, DiLoCo)
)

#: Wrappers whose noise hides one update of at most the norm that clients clip to.
CLIPPED_BY_CLIENTS = (
    DifferentialPrivacyClientSideAdaptiveClipping,
    DifferentialPrivacyClientSideFixedClipping,
)

#: Wrappers on the server that clip every reply to a norm before they add noise.
CLIPPING = (
    DifferentialPrivacyServerSideAdaptiveClipping,
    DifferentialPrivacyServerSideFixedClipping,
)

#: All wrappers for privacy. They skip a round if a reply is an error, which any client
#: could cause, and some of them divide by the number of replies.
PRIVATE = (*CLIPPED_BY_CLIENTS, *CLIPPING)

#: Name of the method that reads replies for all of Flower's strategies.
_CHECKS = "_check_and_log_replies"

#: Name of the attribute with the function that averages metrics of evaluations.
_EVALUATES = "evaluate_metrics_aggr_fn"

#: Strategies whose models are files of trees.
TREES = (FedXgbBagging, FedXgbCyclic)


def is_legacy(strategy: object) -> bool:
    """Return whether an object is a strategy of Flower's legacy API."""
    return (
        hasattr(strategy, "aggregate_fit")
        and not hasattr(strategy, "aggregate_train")
        and not isinstance(strategy, type)
    )


def is_linear(strategy: Strategy) -> bool:
    """Whether the strategy averages by one of `LINEAR`, unchanged."""
    cls = type(strategy)
    return (
        cls.aggregate_train in LINEAR
        and "aggregate_train" not in vars(strategy)
        and getattr(cls, _CHECKS, None) is getattr(FedAvg, _CHECKS, None)
    )


def is_users(strategy: Strategy) -> bool:
    """Whether a user has written the aggregation of a strategy."""
    return not type(strategy).aggregate_train.__module__.startswith("flwr.")


def has_server_momentum(strategy: object) -> bool:
    """Return whether a strategy, or one that it wraps, sets ``server_momentum``.

    FedAvgM of both APIs and `DiLoCo` do. FedAdam and its relatives average their
    updates rather than accumulate them, so their momentum amplifies no error.
    """
    found = (getattr(layer, "server_momentum", 0) for layer in layers(strategy))
    return any(isinstance(value, int | float) and value > 0 for value in found)


def has_own_loop(strategy: Strategy) -> bool:
    """Whether a strategy has a ``start`` of its own."""
    return not is_legacy(strategy) and type(strategy).start is not Strategy.start


def check_kind(strategy: object) -> None:
    """Refuse an object that is no strategy of the message API.

    Raises
    ------
    SettingError
        If it is a class, one of Flower's former strategies, or something else.
    """
    name = type(strategy).__name__
    if isinstance(strategy, type):
        found = f"its class; write {strategy.__name__}()"
    elif hasattr(strategy, "aggregate_train") or is_legacy(strategy):
        return
    else:
        found = f"a {name}; write for example Compressed(FedAvg(), uplink=...)"
    raise SettingError(f"Compressed: expected a strategy, found {found}")


def check(
    strategy: Strategy, feedback: Feedback, *, linear: bool, per_node: bool
) -> None:
    """Refuse a strategy and settings that cannot work together.

    Raises
    ------
    SettingError
        If the strategy collects trees; if it looks at single replies, which a sum of
        memories does not know; or if it clips single replies, and ``linear`` says that
        it uses only their mean.
    """
    name = type(strategy).__name__
    if has_layer(strategy, TREES):
        msg = (
            f"Compressed: {name} collects trees, which grow and are no arrays to "
            "train; compression of XGBoost models is not offered: use the strategy by "
            "itself"
        )
        raise SettingError(msg)
    if linear and has_layer(strategy, CLIPPING):
        msg = (
            f"Compressed: {name} clips single replies for differential privacy, which "
            "linear=True would keep from it; leave linear= out"
        )
        raise SettingError(msg)
    if not linear and not per_node:
        check_singly(name, feedback)


def check_singly(name: str, feedback: Feedback) -> None:
    """Refuse a feedback with a sum of memories if single replies are needed.

    Raises
    ------
    SettingError
        With the reason, and what to use instead.
    """
    if feedback.has_share:
        msg = (
            f"Compressed: {name} looks at single replies, or sends clients models of "
            f'their own, which cannot be paired with feedback="{feedback}"; use '
            'memory="per-node", or feedback="ef"'
        )
        raise SettingError(msg)


def check_clipping(strategy: Strategy, feedback: Feedback, codec: ModelCodec) -> None:
    """Refuse settings that would undo the clipping that clients do for privacy.

    Raises
    ------
    SettingError
        If messages can be longer than the clipped update: a memory adds older updates,
        and not every compressor keeps the norm.
    """
    if not has_layer(strategy, CLIPPED_BY_CLIENTS):
        return
    used = codec.compressors
    if isinstance(codec.rules, Compressor) and not isinstance(codec.rules, Identity):
        used = [*used, F16()]  # for small tensors
    longer = [str(c) for c in used if not c.norm_nonincreasing]
    if feedback.has_memory:
        longer.append(f'feedback="{feedback}"')
    if longer:
        msg = (
            f"Compressed: {type(strategy).__name__} relies on updates that clients "
            f"have clipped, and {', '.join(longer)} can make them longer; use "
            'feedback="plain" and compressors that keep the norm, as '
            'uplink="*: topk(fraction=0.3)"'
        )
        raise SettingError(msg)


def check_moments(strategy: Strategy, *, linear: bool) -> None:
    """Refuse strategies with which moments of optimizers cannot be averaged.

    Raises
    ------
    SettingError
        If the strategy protects privacy or the model from single replies, and could not
        do so for moments.
    """
    name, reason = type(strategy).__name__, ""
    if is_legacy(strategy):
        reason = f"{name} uses the legacy API, whose clients cannot load moments"
    elif has_layer(strategy, PRIVATE):
        reason = f"{name} would neither clip them nor add noise"
    elif not linear and not is_users(strategy):
        reason = f"{name} does not average replies, and moments would be averaged"
    if reason:
        msg = f"Compressed: moments cannot be exchanged: {reason}"
        raise SettingError(msg)


def weight_key(strategy: Strategy) -> str:
    """Give the name of the weight in clients' metrics; looks through wrappers."""
    for layer in layers(strategy):
        if hasattr(layer, "weighted_by_key"):
            return str(layer.weighted_by_key)
    return "num-examples"


def evaluates_by_metrics(strategy: Strategy) -> bool:
    """Whether the strategy ignores arrays in replies to an evaluation."""
    return all(
        type(layer).aggregate_evaluate.__module__.startswith("flwr.")
        for layer in layers(strategy)
        if isinstance(layer, Strategy)
    )


def check_loss(strategy: Strategy, reply: Message) -> None:
    """Raise `WireError` if a loss that weighs the reply is not finite."""
    key = getattr(strategy, "train_loss_key", "")
    for record in reply.content.metric_records.values():
        loss = record.get(key)
        if isinstance(loss, float) and not math.isfinite(loss):
            msg = f"expected a finite number {key!r}, which weighs it, found {loss}"
            raise WireError(msg)


def keeps_evaluations(strategy: Strategy) -> bool:
    """Whether no code of a user's sees what clients find in their evaluations.

    Nothing that follows a round then depends on them.
    """
    return _is_flowers(strategy) and averages_by_flower(strategy)


def _is_flowers(strategy: Strategy) -> bool:
    """Whether a strategy, and all that it wraps, are Flower's own and unchanged."""
    for layer in layers(strategy):
        cls = type(layer)
        is_known = cls.__module__.startswith("flwr.") or cls is DiLoCo
        if not is_known or any(callable(getattr(cls, name, 0)) for name in vars(layer)):
            return False
    return True


def averages_by_flower(strategy: Strategy) -> bool:
    """Whether a function of Flower averages the metrics of evaluations."""
    functions = [getattr(layer, _EVALUATES, None) for layer in layers(strategy)]
    function = next((f for f in functions if f is not None), None)
    return getattr(function, "__module__", "").startswith("flwr.")


def has_layer(strategy: Strategy, kinds: tuple[type, ...]) -> bool:
    """Whether a strategy, or one that it wraps, is an instance of these classes."""
    names = {kind.__name__ for kind in kinds}  # the same in both of Flower's APIs
    return any(
        cls.__name__ in names and cls.__module__.startswith("flwr.")
        for layer in layers(strategy)
        for cls in type(layer).__mro__
    )


def layers(strategy: object) -> Iterator[object]:
    """Yield a strategy and those that it wraps, from outside in."""
    while strategy is not None:
        yield strategy
        strategy = getattr(strategy, "strategy", None)
