"""Runs a generated app on its front end, with compression or with plain Flower."""

from contextlib import suppress
from pathlib import Path
from typing import Any

from flwr.app import ConfigRecord, Message
from flwr.server import Server as LegacyServer
from flwr.server import SimpleClientManager

from fl_lowrank.defaults import PRESETS
from fl_lowrank.strategies import Compressed, CompressedGrid
from tests.generated.app import OPTIMIZERS, App
from tests.generated.behaviors import create_model
from tests.generated.clients import Clients, to_record
from tests.generated.record import Record
from tests.generated.strategies import Server, create_legacy_strategy, create_strategy
from tests.generated.transport import (
    LegacyNetwork,
    ServerKilled,
    WatchedGrid,
    WatchedTimedGrid,
)


def _add_rules(app: App, spec: Any, default: str, rules: dict[str, str]) -> Any:
    """Put a rule for each array of the given roles before a spec string."""
    named = [
        f"{app.name_array(index)}: {compressor}; "
        for role, compressor in rules.items()
        for index in app.select_arrays(role)
    ]
    last = default if spec in ("auto", True) else spec
    return f"{''.join(named)}*: {last}" if named else spec


def list_settings(app: App) -> dict[str, Any]:
    """Return the arguments that all wrappers share."""
    is_unbiased = app.feedback.startswith(("diana", "dasha"))
    uplink_rules = {
        "uplink rule": "randk(fraction=0.5)" if is_unbiased else "topk(fraction=0.4)",
        "lossless rule": "identity()",
    }
    downlink_rules = {"downlink rule": "topk(fraction=0.5)"}
    if app.downlink is not None:
        downlink_rules["lossless rule"] = "identity()"
    default = PRESETS["default"]
    return {
        "uplink": _add_rules(app, app.uplink, default.uplink, uplink_rules),
        "downlink": _add_rules(app, app.downlink, default.downlink, downlink_rules),
        "preset": app.preset,
        "feedback": app.feedback,
        "memory": app.memory,
        **({"max_norm": app.max_norm} if app.max_norm else {}),
        "exact": [app.name_array(i) for i in app.select_arrays("exact")],
        "personal": [app.name_array(i) for i in app.select_arrays("personal")],
        "replays": app.replays,
        "clipped": app.clips or None,
    }


def run_app(app: App, folder: Path, *, compresses: bool) -> Record:
    """Run an app. Plain Flower cannot resume, so its server is not interrupted."""
    record = Record(app)
    server = Server(record, folder / "run.ckpt")
    clients = Clients(record, folder, server.select_model, compresses=compresses)
    if app.front_end == "legacy":
        network = LegacyNetwork(clients)
    else:
        is_timed = app.front_end == "FedBuff"
        network = (WatchedTimedGrid if is_timed else WatchedGrid)(clients)
    server.network = network
    network.connect_clients(1)
    run = _RUNNERS[app.front_end]
    settings = list_settings(app) if compresses else {}
    if compresses and app.has_memory_dir:
        settings["memory_dir"] = folder / "vectors"
    if compresses and (app.has_checkpoint or app.resume_after):
        settings["checkpoint"] = server.checkpoint
    if compresses and app.resume_after:
        last_round = app.resume_after + app.is_killed
        with suppress(ServerKilled):
            run(server, network, settings, last_round, last_round * app.is_killed)
        for job in record.sent_jobs:
            job.is_abandoned = app.is_killed and job.round == last_round
        if app.is_killed or app.front_end == "legacy":
            _forget_unsaved_transfers(record)
        settings["resume"] = settings["checkpoint"]
    run(server, network, settings, app.num_rounds, 0)
    record.watch.check()
    record.ledger = server.wrapper.ledger if compresses else None
    server.wrapper = None
    return record


def _forget_unsaved_transfers(record: Record) -> None:
    """Remove what was sent after the last checkpoint.

    A strategy writes it after each aggregation, and a grid before it sends models.
    An eviction writes it again, after the round's evaluation.
    """
    app = record.app
    is_later = any(c.evicted for c in record.trainings if c.round == app.resume_after)
    last = {"evaluate": app.resume_after - (not is_later)}
    if app.front_end != "CompressedGrid":
        record.transfers[:] = [
            transfer
            for transfer in record.transfers
            if transfer.round <= last.get(transfer.purpose, app.resume_after)
        ]
        for job in record.sent_jobs:
            job.is_forgotten = job.round > last.get(job.purpose, app.resume_after)


def _run_strategy(
    server: Server, grid: WatchedGrid, settings: dict, num_rounds: int, fatal_round: int
) -> None:
    app, strategy = server.app, create_strategy(server)
    if settings:
        # The subclass of an optimizer only watches the replies.
        linear = True if app.strategy in OPTIMIZERS else None
        strategy = server.wrapper = Compressed(
            strategy, linear=linear, seed=0, **settings
        )
    grid.fatal_round = fatal_round
    strategy.start(
        grid,
        to_record(app, create_model(app)),
        num_rounds=num_rounds,
        timeout=WatchedTimedGrid.TIMEOUT,
        evaluate_fn=server.end_round,
    )


def _exchange_messages(app: App, grid: Any, messages: list[Message]) -> list[Message]:
    """Return the replies of a synchronous loop, in either style."""
    if not app.polls:
        return list(grid.send_and_receive(messages))
    pending = dict(zip(grid.push_messages(messages), messages, strict=True))
    replies = []
    for _ in range(3):  # stands for the timeout
        online = set(grid.get_node_ids())
        for reply in grid.pull_messages(list(pending)):
            pending.pop(reply.metadata.reply_to_message_id, None)
            replies.append(reply)
        pending = {i: m for i, m in pending.items() if m.metadata.dst_node_id in online}
        if not pending:
            break
    return replies


def _run_custom_loop(
    server: Server, grid: Any, settings: dict, num_rounds: int, fatal_round: int
) -> None:
    app, strategy = server.app, create_strategy(server)
    arrays, first_round = to_record(app, create_model(app)), 1
    grid.fatal_round = fatal_round
    if settings:
        grid = server.wrapper = CompressedGrid(grid, strategy=strategy, **settings)
    if "resume" in settings:
        arrays, first_round = grid.last_model, app.resume_after + 1
        if app.own_models != "none":  # the grid saves only a model that all have got
            arrays = to_record(app, server.model)
    for round_ in range(first_round, num_rounds + 1):
        messages = strategy.configure_train(round_, arrays, ConfigRecord(), grid)
        replies = _exchange_messages(app, grid, messages)
        if app.strategy not in ("custom", "FedMedian"):  # these match the replies
            server.match_replies(replies)
        arrays = strategy.aggregate_train(round_, replies)[0] or arrays
        server.end_round(round_, arrays)
        messages = strategy.configure_evaluate(round_, arrays, ConfigRecord(), grid)
        strategy.aggregate_evaluate(round_, _exchange_messages(app, grid, messages))
    if settings:
        grid.save(arrays)


def _run_legacy_server(
    server: Server,
    network: LegacyNetwork,
    settings: dict,
    num_rounds: int,
    fatal_round: int,
) -> None:
    strategy = create_legacy_strategy(server, fatal_round)
    if settings:
        strategy = server.wrapper = Compressed(strategy, **settings)
    if "resume" in settings:  # a new server has new connections
        network.manager = SimpleClientManager()
        network.connect_clients(server.app.resume_after + 1)
    flower_server = LegacyServer(client_manager=network.manager, strategy=strategy)
    flower_server.set_max_workers(1)
    flower_server.fit(num_rounds, timeout=None)


_RUNNERS = {
    "Compressed": _run_strategy,
    "CompressedGrid": _run_custom_loop,
    "legacy": _run_legacy_server,
    "FedBuff": _run_strategy,
}
