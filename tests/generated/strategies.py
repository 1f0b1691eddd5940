"""The strategies of a generated app, which record what they send and receive."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as legacy
from flwr.serverapp import strategy as flower

from fl_lowrank.strategies import FedBuff
from tests.generated.behaviors import Model, create_model, edit_model, personalize_model
from tests.generated.clients import AppError, to_model, to_record
from tests.generated.record import Job, Record
from tests.generated.transport import ServerKilled

_OPTIONS: dict[str, dict[str, float]] = {
    "FedAvgM": {"server_momentum": 0.5},
    "FedAdam": {"eta": 0.05, "tau": 0.05},
}


class Server:
    """The app's side of the server, which outlives its strategies.

    Attributes
    ----------
    model : Model
        The global model that is being sent.
    wrapper : Compressed or CompressedGrid, optional
        The current wrapper.
    network : WatchedGrid or LegacyNetwork
        The connections to the clients.
    """

    def __init__(self, record: Record, checkpoint: Path) -> None:
        self.record, self.app = record, record.app
        self.model: Model = {}
        self.wrapper: Any = None
        self.network: Any = None
        self.checkpoint = checkpoint

    def create_job(
        self, client: int, purpose: str, round_: int, metadata: Any = None
    ) -> dict[str, float]:
        """Record a request, and return what its config gains."""
        config = {"job": len(self.record.jobs)}
        if purpose == "train":
            config["lr"] = self.app.compute_rate(client, round_)
        self.record.jobs.append(Job(client, purpose, metadata))
        return config

    def match_replies(self, replies: Sequence[Message]) -> None:
        """Assign replies to jobs as an app does, by the IDs of its own messages."""
        jobs = {job.metadata.message_id: job for job in self.record.sent_jobs}
        for reply in replies:
            if self.app.limits and reply.has_error():  # its message may not have left
                continue
            request = reply.metadata.reply_to_message_id
            assert request in jobs, "the app gets a reply to an unknown message"
            jobs[request].replies.append(reply.has_content())

    def match_results(self, results: Sequence[tuple]) -> None:
        """Assign legacy results to the last jobs of their clients."""
        jobs = {job.client: job for job in self.record.sent_jobs}
        for proxy, _ in results:
            jobs[proxy.index].replies.append(True)

    def prepare_round(self, round_: int) -> None:
        """Measure what the server has stored, and let clients come and go."""
        files = Path(f"{self.checkpoint}.references").glob("*")
        self.record.stored[round_ - 1] = [path.stat().st_size for path in files]
        self.network.connect_clients(round_)

    def select_model(self, client: int) -> Model:
        return personalize_model(self.app, self.model, client)

    def note_reply(self, content: RecordDict) -> None:
        call = self.record.calls[content["metrics"]["call"]]
        call.decoded = call.decoded or to_model(content["arrays"])

    def end_round(self, round_: int, arrays: ArrayRecord) -> None:
        """Record the model, edit it in place, and evict; used as ``evaluate_fn``."""
        model = to_model(arrays)
        if round_ == self.app.resume_after and round_ in self.record.models:
            calls = self.record.trainings
            if any(call.evicted for call in calls if call.round == round_):
                model = self.record.models[round_]  # its checkpoint has the edits
        self.record.models[round_] = model
        edits = edit_model(self.app, model, round_)
        with self.record.watch.editing():
            arrays.update(to_record(self.app, edits))
        self.record.watch.keep("global model", arrays)
        self.model = model | edits
        if self.wrapper is not None:
            self._evict_clients(round_)
        self.prepare_round(round_ + 1)

    def _evict_clients(self, round_: int) -> None:
        calls = self.record.trainings
        for client in sorted({call.client for call in calls if call.has_arrived}):
            if "eviction" in self.app.find_mishaps(client, round_):
                self.wrapper.evict(f"partition-{client}")
                calls[-1].evicted.add(client)


def average_models(models: Sequence[Model], weights: Sequence[float]) -> Model:
    """Aggregate as a custom strategy might: in the replies' dtypes, and keep text."""
    mean = dict(models[0])
    for index, x in mean.items():
        if x.dtype.kind in "fc":
            wide = np.result_type(x, np.float64)
            pairs = zip(models, weights, strict=True)
            total = sum(model[index].astype(wide) * weight for model, weight in pairs)
            mean[index] = np.array(total / sum(weights), x.dtype)
    return mean


class _SampledNodes:
    """A view of a grid that lists only some nodes."""

    def __init__(self, grid: Any, nodes: Sequence[int]) -> None:
        self.grid, self.nodes = grid, nodes

    def get_node_ids(self) -> list[int]:
        return [node for node in self.grid.get_node_ids() if node in self.nodes]


def create_strategy(server: Server) -> flower.Strategy:
    """Return the strategy of an app on the Message API."""
    app, network = server.app, server.network

    def note_replies(contents: list[RecordDict], key: str) -> MetricRecord:
        """Flower passes each reply to this function, also if it gets only a mean."""
        for content in contents:
            if content.array_records:
                server.note_reply(content)
        return MetricRecord()

    def personalize(messages, round_):
        for message in messages:  # they share one content
            metadata, content = message.metadata, RecordDict(dict(message.content))
            client = network.find_node(metadata.dst_node_id).client
            own = server.create_job(client, metadata.message_type, round_, metadata)
            content["config"] = ConfigRecord({**content["config"], **own})
            if app.own_models != "none":
                content["arrays"] = to_record(app, server.select_model(client))
            content["notes"] = server.record.jobs[-1].notes = MetricRecord({"stage": 0})
            server.record.watch.keep("sent by the strategy", content)
            message.content = content
        return messages

    is_buffered = app.front_end == "FedBuff"
    base = FedBuff if is_buffered else getattr(flower, app.strategy, flower.FedAvg)

    class Sampling(base):
        def configure_train(self, server_round, arrays, config, grid):
            server.model = to_model(arrays)
            nodes = network.list_node_ids(app.sample_clients(server_round))
            sampled = _SampledNodes(grid, nodes)
            messages = super().configure_train(server_round, arrays, config, sampled)
            messages = personalize(messages, server_round)
            return sorted(messages, key=lambda m: nodes.index(m.metadata.dst_node_id))

        def configure_evaluate(self, server_round, arrays, config, grid):
            server.model = to_model(arrays)
            nodes = network.list_node_ids(app.list_present_clients(server_round))
            present = _SampledNodes(grid, nodes)
            messages = super().configure_evaluate(server_round, arrays, config, present)
            return personalize(messages, server_round)

        def aggregate_evaluate(self, server_round, replies):
            server.match_replies(replies)

    class Individual(Sampling):
        """For strategies that do not pass the arrays to the metrics function."""

        def aggregate_train(self, server_round, replies):
            server.match_replies(replies)
            note_replies([m.content for m in replies if m.has_content()], "")
            return super().aggregate_train(server_round, replies)

    class Optimizer(Sampling):
        def aggregate_train(self, server_round, replies):
            for message in replies:
                if app.gets_mean and message.has_content():
                    mean = to_model(message.content["arrays"])
                    server.record.means[server_round] = mean
            arrays, metrics = super().aggregate_train(server_round, replies)
            # A new record, or the server's edits would change the optimizer's state.
            return arrays and ArrayRecord(dict(arrays)), metrics

    class Custom(Sampling):
        def aggregate_train(self, server_round, replies):
            server.match_replies(replies)
            contents = [m.content for m in replies if m.has_content()]
            if not contents:
                return None, None
            contents.sort(key=lambda content: content["metrics"]["num-examples"])
            models = [to_model(content["arrays"]) for content in contents]
            weights = [content["metrics"]["num-examples"] for content in contents]
            mean = average_models(models, weights)
            return to_record(app, mean), note_replies(contents, "")

    options = _OPTIONS.get(app.strategy, {}) | {
        "fraction_evaluate": float(app.evaluates),
        "train_metrics_aggr_fn": note_replies,
    }
    if app.limits:  # a sampled client may have been excluded
        options |= {f"min_{n}_nodes": 0 for n in ("evaluate", "available")}
        options |= {} if is_buffered else {"min_train_nodes": 0}
    if is_buffered:
        size = app.num_clients // 2 if app.num_uneven_rounds else 2
        return Individual(concurrency=app.num_clients, buffer_size=size, **options)
    classes = {"FedAvg": Sampling, "FedMedian": Individual, "custom": Custom}
    return classes.get(app.strategy, Optimizer)(**options)


def create_legacy_strategy(server: Server, fatal_round: int) -> legacy.Strategy:
    """Return the strategy of a legacy app, which is killed in ``fatal_round``."""
    app, record = server.app, server.record

    def read_model(parameters) -> Model:
        return dict(enumerate(parameters_to_ndarrays(parameters)))

    def write_model(model: Model):
        return ndarrays_to_parameters(list(model.values()))

    def personalize(pairs, clients: list[int], purpose: str, round_: int):
        by_client = {proxy.index: (proxy, ins) for proxy, ins in pairs}
        for client in clients:
            if app.limits and client not in by_client:  # it has been excluded
                continue
            proxy, ins = by_client[client]
            config = ins.config | server.create_job(client, purpose, round_)
            config["stage"] = 0
            record.jobs[-1].notes = config
            ins = replace(ins, config=config)
            if app.own_models != "none":
                ins.parameters = write_model(server.select_model(client))
            record.watch.keep("sent by the strategy", ins)
            yield proxy, ins

    class Watched(getattr(legacy, app.strategy, legacy.FedAvg)):
        def configure_fit(self, server_round, parameters, client_manager):
            server.model = read_model(parameters)
            pairs = super().configure_fit(server_round, parameters, client_manager)
            clients = app.sample_clients(server_round)
            return list(personalize(pairs, clients, "train", server_round))

        def configure_evaluate(self, server_round, parameters, client_manager):
            server.model = read_model(parameters)
            pairs = super().configure_evaluate(server_round, parameters, client_manager)
            clients = app.list_present_clients(server_round) if pairs else []
            return list(personalize(pairs, clients, "evaluate", server_round))

        def evaluate(self, server_round, parameters):
            if server_round > 0:  # a resumed server also begins with 0
                server.prepare_round(server_round + 1)

        def aggregate_evaluate(self, server_round, results, failures):
            server.match_results(results)
            return None, {}

        def aggregate_fit(self, server_round, results, failures):
            for failure in failures:  # Flower hides the exceptions of clients here
                is_error = isinstance(failure, BaseException)
                if app.limits and "a message was not sent" in str(failure):
                    continue
                if is_error and not isinstance(failure, TimeoutError | AppError):
                    raise failure
            if server_round == fatal_round:
                for _, result in results:
                    record.calls[result.metrics["call"]].has_arrived = False
                raise ServerKilled
            server.match_results(results)
            if not results:
                return None, {}
            results = sorted(results, key=lambda pair: pair[0].index)
            models = [read_model(result.parameters) for _, result in results]
            for (_, result), model in zip(results, models, strict=True):
                record.calls[result.metrics["call"]].decoded = model
            if app.strategy == "custom":
                model = average_models(models, [r.num_examples for _, r in results])
            else:
                model = read_model(super().aggregate_fit(server_round, results, [])[0])
            record.models[server_round] = model
            return write_model(model | edit_model(app, model, server_round)), {}

    def configure(round_: int) -> dict[str, float]:
        return {"server-round": round_}

    minimums = {f"min_{n}_clients": 1 for n in ("fit", "evaluate", "available")}
    return Watched(
        **(minimums if app.limits else {}),
        fraction_evaluate=float(app.evaluates),
        initial_parameters=write_model(create_model(app)),
        on_fit_config_fn=configure,
        on_evaluate_config_fn=configure,
        **_OPTIONS.get(app.strategy, {}),
    )
