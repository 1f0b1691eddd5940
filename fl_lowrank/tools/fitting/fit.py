"""`fit_size`: choose the value of a spec string's ``?`` for a message size."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from operator import itemgetter
from statistics import fmean
from typing import Any

import numpy as np
import torch

from ...errors import InputError, SettingError, SpecError
from ...feedback import named
from ...model.exact_arrays import split_lossy_and_exact
from ...parsing.templates import Template, parse_template
from ...parsing.values import parse_int
from ...runtime.default_device import cpu_by_default
from ...wire.payloads import Layout, layout_of
from .replay import Replay, Update
from .search import Search

#: A message within this fraction of its target has the target's size.
TOLERANCE = 0.05
#: What a reply of ``CompressionMod`` adds to a compressed update.
_ENVELOPE_BYTES = 100


@dataclass(frozen=True)
class Fit:
    """The result of `fit_size`.

    Attributes
    ----------
    spec : str
        The spec string, with `value` in the place of ``?``.
    value : int or float
        The fitted value.
    num_bytes : float
        The predicted size of a client's mean message.
    """

    spec: str
    value: float
    num_bytes: float


@cpu_by_default()
def fit_size(
    spec: str,
    updates: Sequence[Sequence[Mapping[str, Any]]],
    num_bytes: float,
    *,
    feedback: str = "ef",
    num_rounds: int | None = None,
    overhead: float | None = None,
    observed: Sequence[tuple[float, float]] = (),
) -> Fit:
    """Fit the ``?`` of a spec string, so that a mean message has ``num_bytes`` bytes.

    The updates are compressed with error feedback as in a run, since the residual
    changes the size for many compressors. An integer parameter takes the nearest value.

    Parameters
    ----------
    spec : str
        A spec string with one ``?``, such as ``"topk(fraction=?) >> natural()"``.
        ``"auto"`` stands for ``"waterfill(bytes=?)"``.
    updates : sequence of sequences of Mapping
        For each of a few clients, its updates in consecutive rounds. An update maps
        names to tensors or NumPy arrays: the trained model minus the received one.
    num_bytes : float
        The size of a client's mean message.
    feedback : str
        The run's error-feedback method.
    num_rounds : int, optional
        The number of messages that a client sends in the run; by default as many as
        there are updates.
    overhead : float, optional
        The bytes of a message besides the compressed arrays. By default that is the
        envelope, and the raw size of integers and running statistics.
    observed : sequence of pairs
        Values, each with the size of the mean message in a run with it. The predictions
        are scaled to agree with these runs, which corrects a fit that has missed.

    Raises
    ------
    SettingError
        If no value comes within 5% of the size; the message has the possible range.
    SpecError
        If the spec string is invalid, or has not exactly one ``?``.
    InputError
        If ``updates`` has another form.

    Examples
    --------
    >>> import torch
    >>> update = {"weight": torch.randn(100, 100, generator=torch.manual_seed(0))}
    >>> fit_size("svd(rank=?)", [[update]], 2500).spec
    'svd(rank=3)'
    """
    template = parse_template(spec)
    if template is None:
        msg = (
            f"fit_size: expected a spec string with one ?, found {spec!r}; write for "
            "example 'topk(fraction=?)'"
        )
        raise SpecError(msg)
    if not 0 < num_bytes < math.inf:
        msg = f"fit_size: expected a positive num_bytes, found {num_bytes}"
        raise SettingError(msg)
    clients, exact_bytes = _select_compressed(updates)
    if num_rounds is None:
        num_rounds = max(map(len, clients))
    num_rounds = parse_int("fit_size", "num_rounds", num_rounds, least=1)
    replay = Replay(clients, named(feedback), num_rounds)
    fixed = _ENVELOPE_BYTES + exact_bytes if overhead is None else overhead
    # To save time, a first fit searches with one client, and all others only scale it.
    searched = replay if observed else replace(replay, clients=clients[:1])
    measure = cache(lambda value: searched.measure(template.fill(value)))
    create_search = partial(
        Search,
        target=num_bytes,
        ceiling=sum(x.nbytes for x in clients[0][0].values()),
        is_integer=template.setting.is_integer,
    )
    if not observed:
        search = create_search(lambda value: fixed + measure(value))
        value = search.run(_choose_start(template, num_bytes))
        observed = [(value, fixed + replay.measure(template.fill(value)))]
    search = create_search(_calibrate(measure, fixed, observed))
    value = search.run(observed[-1][0])
    size = search.sizes[value]
    if abs(size / num_bytes - 1) > TOLERANCE and search.find_interval() is None:
        raise SettingError(_describe_range(template, search, value, num_bytes))
    return Fit(str(template.fill(value)), value, size)


def _select_compressed(
    updates: Sequence[Sequence[Mapping[str, Any]]],
) -> tuple[list[list[Update]], float]:
    """Return the arrays that a run compresses, and the bytes of an update's others."""
    if (
        not updates
        or not all(x and isinstance(x, Sequence) for x in updates)
        or (isinstance(updates, Mapping))
    ):
        msg = (
            "fit_size: expected a list of updates for each client, found "
            f"{updates!r:.60}; write [[update]] for a single update"
        )
        raise InputError(msg)
    clients: list[list[Update]] = []
    exact_bytes = []
    for own in updates:  # clients may train different arrays
        first = {name: torch.as_tensor(x) for name, x in own[0].items()}
        lossy, exact = split_lossy_and_exact(layout_of(first))
        clients.append([_convert(update, lossy) for update in own])
        exact_bytes.append(sum(first[name].nbytes for name in exact))
    return clients, fmean(exact_bytes)


def _convert(update: Mapping[str, Any], layout: Layout) -> Update:
    return {
        name: torch.as_tensor(update[name]).detach().to("cpu", t.dtype)
        for name, t in layout.items()
    }


def _calibrate(
    measure: Callable[[float], float],
    overhead: float,
    observed: Sequence[tuple[float, float]],
) -> Callable[[float], float]:
    """Return a prediction of a message's size that passes through the observed ones."""
    values, sizes = zip(*sorted(observed, key=itemgetter(0)), strict=True)
    payloads = np.maximum(np.subtract(sizes, overhead), 1)
    scales = np.log(payloads / [measure(value) for value in values])

    def predict(value: float) -> float:
        scale = math.exp(np.interp(math.log(value), np.log(values), scales))
        return overhead + scale * measure(value)

    return predict


def _choose_start(template: Template, num_bytes: float) -> float:
    setting = template.setting
    if setting.of_bytes:
        return math.ceil(num_bytes)
    if isinstance(setting.default, int | float) and 0 < setting.default < math.inf:
        return setting.default
    return 4 if setting.is_integer else 0.1


def _describe_range(
    template: Template, search: Search, nearest: float, num_bytes: float
) -> str:
    """Say which sizes are possible, and what stops the value that comes nearest."""
    sizes, name = search.sizes.values(), template.setting.name
    text = (
        f"{template} cannot send {num_bytes:,.0f} bytes: its mean message has "
        f"{min(sizes):,.0f} to {max(sizes):,.0f} bytes"
    )
    tried = sorted([*search.sizes, *search.errors])
    at = tried.index(nearest)
    for value in tried[max(at - 1, 0) : at + 2]:
        if value in search.errors:
            return f"{text}, and {name}={value} fails ({search.errors[value]})"
    return text
