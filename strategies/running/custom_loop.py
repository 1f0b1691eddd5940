"""Runs a strategy that has its own ``start`` over a `CompressedGrid`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from flwr.app import ArrayRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from ..fedbuff import FedBuff
from ..grid import CompressedGrid, is_grid
from ..settings import Settings
from .run import Run


def run_custom_loop(
    inner: Strategy,
    settings: Settings,
    args: Sequence[Any],
    kwargs: dict[str, Any],
    *,
    evict: str | Sequence[str],
    samples_freely: Callable[[Grid], bool],
    on_run: Callable[[Run], None],
) -> Result:
    """Call ``inner.start(*args, **kwargs)``, with a `CompressedGrid` for its Grid.

    A resumed strategy starts from the model that was last sent to the clients, and
    counts its rounds from 1 again. `FedBuff` resumes from its last model version.
    ``on_run`` receives the run before the loop begins.
    """
    settings = replace(settings, who="CompressedGrid", linear=False)

    # The app's start() may have any signature, so arguments are found by their values.
    grids = list[CompressedGrid]()

    def wrap(grid: Grid) -> CompressedGrid:
        wrapped = CompressedGrid._from_settings(
            grid, settings, inner, samples_freely=samples_freely(grid)
        )
        grids.append(wrapped)
        return wrapped

    args, kwargs = _replace_arguments(args, kwargs, is_grid, wrap)
    grid = grids[-1]
    on_run(grid._run)

    # Continue from the checkpoint.
    model = grid.last_model
    if model is not None:
        args, kwargs = _replace_arguments(args, kwargs, _is_model, lambda _: model)
    if evict:
        grid._run.evict(evict)
    if isinstance(inner, FedBuff):
        kwargs["progress"] = grid.lead()  # checkpoints need its versions
        grid._run.log_sampling_seed()

    result = inner.start(*args, **kwargs)

    if isinstance(result, Result):  # the app's start() may return anything
        grid.save(result.arrays)
    if isinstance(inner, FedBuff):
        progress = grid._run.progress
        for version, metrics in result.train_metrics_clientapp.items():
            metrics.update(progress.omit_app_keys(grid.ledger.round(version)))
    grid._run.state.log_summary()
    return result


def _is_model(value: object) -> bool:
    return isinstance(value, ArrayRecord)


def _replace_arguments(
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    is_selected: Callable[[object], bool],
    change: Callable[[Any], object],
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments of a call, with ``change`` applied to selected ones."""

    def convert(value: object) -> object:
        return change(value) if is_selected(value) else value

    return tuple(map(convert, args)), {k: convert(v) for k, v in kwargs.items()}
