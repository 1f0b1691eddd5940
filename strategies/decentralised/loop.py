"""The round loop of decentralized training."""

import time
from abc import abstractmethod
from collections.abc import Callable, Iterable
from logging import INFO

from flwr.app import ConfigRecord, Message, MetricRecord
from flwr.serverapp.strategy import Result, Strategy

from fl_lowrank.flower.conversions import tensors_to_record
from fl_lowrank.flower.internals import log

from ..checkpoint.progress import TrainingProgress
from ..nodes.waiting import send_and_receive
from ..running.loop import RunArguments
from .evaluation import Evaluation


class Clocked(Strategy):
    """A strategy whose models are evaluated only after some rounds.

    Attributes
    ----------
    evaluation : Evaluation
        The last evaluation.
    """

    evaluation: Evaluation

    @abstractmethod
    def attempts_after(self, round_: int) -> int:
        """Return the number of evaluation attempts after a round; 0 for none."""


def run_decentralised_rounds(
    strategy: Clocked,
    plan: RunArguments,
    progress: TrainingProgress,
    save: Callable[[], None],
) -> Result:
    """Run the training and evaluation rounds of a decentralized strategy.

    Unlike in `loop.run_rounds`, there is no global model between rounds. Rounds without
    requests are skipped.

    Parameters
    ----------
    strategy : Clocked
        Creates the requests and aggregates the replies.
    plan : RunArguments
        Settings of the run, which ends after round ``num_rounds``.
    progress : TrainingProgress
        Updated after every round. Its arrays are the initial model at first, and then
        the average of the models received in the last evaluation.
    save : callable
        Writes a checkpoint. Called after each round's mixing, before any node learns of
        it, and at the end of the run.

    Returns
    -------
    Result
    """
    begin = time.monotonic()
    result, initial = progress.result, progress.arrays

    def exchange(
        configure: Callable[..., Iterable[Message]], round_: int, config: ConfigRecord
    ) -> list[Message] | None:
        requests = list(configure(round_, initial, config, plan.grid))
        if not requests:
            return None
        return list(send_and_receive(plan.grid, requests, timeout=plan.timeout))

    def evaluate_nodes(attempts: int) -> None:
        round_ = progress.round
        for _ in range(attempts):
            config = plan.evaluate_config
            replies = exchange(strategy.configure_evaluate, round_, config)
            if replies is not None:
                found = strategy.aggregate_evaluate(round_, replies)
                _record_metrics(result.evaluate_metrics_clientapp, round_, found)
        if attempts and strategy.evaluation.models:
            mean = tensors_to_record(strategy.evaluation.mean(), initial)
            progress.arrays = result.arrays = mean
            log(INFO, "Evaluated after round %s of %s", round_, plan.num_rounds)
            plan.evaluate(progress)

    if progress.round == 0:
        plan.evaluate(progress)
    elif progress.round not in result.evaluate_metrics_clientapp:
        # The server stopped before evaluating this round.
        evaluate_nodes(strategy.attempts_after(progress.round))
    for round_ in plan.rounds_left(progress):
        replies = exchange(strategy.configure_train, round_, plan.train_config)
        progress.round = round_
        if replies is not None:
            _, metrics = strategy.aggregate_train(round_, replies)
            _record_metrics(result.train_metrics_clientapp, round_, metrics)
            save()
        evaluate_nodes(strategy.attempts_after(round_))
        if plan.should_stop_after(round_, result):
            if round_ not in result.evaluate_metrics_clientapp:
                evaluate_nodes(strategy.attempts_after(plan.num_rounds))
            break
    save()
    log(INFO, "Training finished in %.2f s", time.monotonic() - begin)
    return result


def _record_metrics(
    table: dict[int, MetricRecord], round_: int, metrics: MetricRecord | None
) -> None:
    if metrics is not None:
        table[round_] = metrics
