"""Clients that already have the initial model do not download it."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Context, Message

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.errors import SettingError
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs as legacy
from tests.support.downlink_runs import broadcast_in, inner
from tests.support.small_runs import (
    app_of,
    logged,
    partition_of,
    record_of,
    train,
)

NUM_NODES = 6
Arrays = dict[str, np.ndarray]


def pretrained(seed: int = 0) -> ArrayRecord:
    """Return a model with a body, a head, a counter and a complex array."""
    draws = np.random.default_rng([7, seed])
    body = np.random.default_rng(1).normal(size=(80, 100)).astype(np.float32)
    return record_of(
        body=body,
        phases=np.exp(1j * body[:20]).astype(np.complex64),
        head=draws.normal(size=(100, 10)).astype(np.float32),
        steps=np.array(3),
    )


class Federation:
    """Clients that halve their arrays, with a record of what they receive."""

    def __init__(self, initial: Callable[[Context], ArrayRecord] | None) -> None:
        self.given: list[tuple[int, Arrays]] = []
        self.sent: list[tuple[int, int, bool]] = []
        mod = CompressionMod(initial_arrays=initial)
        self.grid = LoopbackGrid(app_of(self.step, [mod]), NUM_NODES)
        self.grid.on_request = self.record

    def step(self, arrays: Arrays, partition: int) -> Arrays:
        self.given.append((partition, arrays))
        return {n: x / 2 if x.dtype.kind in "fc" else x for n, x in arrays.items()}

    def record(self, message: Message) -> None:
        sent = broadcast_in(message)
        if sent is not None:
            node = self.grid.node_ids.index(message.metadata.dst_node_id)
            size = sum(len(a.data) for a in message.content["arrays"].values())
            self.sent.append((node, size, sent.is_uncompressed))

    def train(
        self,
        rounds: int = 1,
        fraction: float = 1.0,
        checkpoint: Path | None = None,
        **options: object,
    ) -> tuple[Compressed, list[str]]:
        strategy = Compressed(
            inner(fraction),
            "identity()",
            downlink="natural()",
            checkpoint=checkpoint,
            seed=0,
        )
        with logged() as lines:
            train(
                strategy,
                grid=self.grid,
                arrays=pretrained(),
                num_rounds=rounds,
                **options,
            )
        return strategy, [line for line in lines if "initial arrays" in line]


def arrays_equal(found: Arrays, expected: ArrayRecord) -> bool:
    return list(found) == list(expected) and all(
        np.array_equal(x, expected[n].numpy()) and x.dtype == expected[n].numpy().dtype
        for n, x in found.items()
    )


def test_initial_model_is_not_sent_to_clients_that_have_it() -> None:
    federation = Federation(lambda context: pretrained())
    _, warnings = federation.train(rounds=2)
    assert [arrays_equal(x, pretrained()) for _, x in federation.given[:NUM_NODES]] == [
        True
    ] * NUM_NODES
    assert max(size for _, size, _ in federation.sent[:NUM_NODES]) < 400
    assert not warnings
    sent = Federation(None)
    sent.train(rounds=2)
    assert sent.sent[0][1] > 5_000
    assert sent.given[0][1]["phases"].dtype == np.complex64


def test_the_annotations_of_the_function_are_not_evaluated() -> None:
    def load(context: OnlyForTypeCheckers) -> ArrayRecord:  # noqa: F821
        assert isinstance(context, Context)
        return pretrained()

    federation = Federation(load)
    federation.train(rounds=1)
    assert max(size for _, size, _ in federation.sent[:NUM_NODES]) < 400


def test_initial_arrays_can_be_replaced_after_a_run() -> None:
    first, second = pretrained(1), pretrained(2)
    mod = CompressionMod(initial_arrays=first)
    for arrays in first, second:
        mod.initial_arrays = arrays
        strategy = Compressed(inner(), "identity()", downlink="natural()", seed=0)
        app = app_of(lambda received, _: received, [mod])
        train(strategy, app, arrays=arrays, num_rounds=1, num_nodes=2)
        assert strategy.ledger.round(1)["bytes_down"] < 2 * 400


def test_custom_loops_also_skip_the_initial_model() -> None:
    federation = Federation(lambda context: pretrained())
    grid = CompressedGrid(federation.grid, "identity()", downlink="natural()")
    train(inner(), grid=grid, arrays=pretrained(), num_rounds=1)
    assert [arrays_equal(x, pretrained()) for _, x in federation.given] == [
        True
    ] * NUM_NODES
    assert max(size for _, size, _ in federation.sent) < 400


def test_only_the_differing_head_is_sent(caplog: pytest.LogCaptureFixture) -> None:
    """Each call creates a random head, as `transformers` does for new layers."""
    draws = iter(range(1, 100))
    federation = Federation(lambda context: pretrained(next(draws)))
    _, warnings = federation.train(rounds=3)
    assert [arrays_equal(x, pretrained()) for _, x in federation.given[:NUM_NODES]] == [
        True
    ] * NUM_NODES
    assert all(4_000 < size < 4_600 for _, size, _ in federation.sent[:NUM_NODES])
    assert len(federation.given) == 3 * NUM_NODES
    assert not warnings  # the head is less than a tenth of the model
    (line,) = [line for line in caplog.messages if "different initial arrays" in line]
    assert "1 of 3 differ, such as 'head'" in line
    assert not any(uncompressed for _, _, uncompressed in federation.sent)


def test_a_client_with_another_model_gets_a_first_message() -> None:
    def initial(context: Context) -> ArrayRecord:
        arrays = pretrained()
        if partition_of(context) == 2:
            return record_of(**{n: a.numpy() * 2 for n, a in arrays.items()})
        return arrays

    federation = Federation(initial)
    _, warnings = federation.train(rounds=2)
    for node, arrays in federation.given[:NUM_NODES]:
        assert arrays_equal(arrays, pretrained()) == (node != 2)
    sizes = {node: size for node, size, _ in federation.sent[:NUM_NODES]}
    assert max(sizes[0], sizes[3]) < 400 < sizes[2] < pretrained().count_bytes() / 4
    assert "partition-2 has different initial arrays" in warnings[0]
    assert len(federation.given) == 2 * NUM_NODES


def test_the_initial_model_is_compressed_for_the_clients_that_lack_it() -> None:
    federation = Federation(
        lambda context: pretrained() if partition_of(context) < 2 else record_of()
    )
    federation.train()
    assert not any(uncompressed for _, _, uncompressed in federation.sent)
    for node, size, _ in federation.sent:
        assert size < (400 if node < 2 else pretrained().count_bytes() / 4)


def test_late_joiner_receives_only_deltas(tmp_path: Path) -> None:
    """This also holds after a server restart."""
    federation = Federation(lambda context: pretrained())
    file = tmp_path / "training"
    federation.train(2, 0.5, checkpoint=file)
    before = {node for node, _ in federation.given}
    federation.train(6, 0.5, resume=file)
    assert before < {node for node, _ in federation.given}
    assert not any(uncompressed for _, _, uncompressed in federation.sent)
    assert max(size for _, size, _ in federation.sent) < 35_000


def test_legacy_clients_may_share_a_model_that_they_train_in_place() -> None:
    shared = legacy.initial_model()

    class InPlace(legacy.Quadratic):
        def fit(self, parameters, config):
            shared[:], *others = super().fit(parameters, config)
            return shared, *others

    def connect(i: int) -> legacy.LocalProxy:
        return legacy.LocalProxy(
            str(i), lambda: CompressedClient(InPlace(i), name=i, initial_arrays=shared)
        )

    strategy = Compressed(legacy.Counting(), seed=0)
    legacy.train(strategy, [connect(i) for i in range(3)], 1)
    assert strategy.counts == [(3, 0)]
    assert strategy.ledger.round(1)["bytes_down"] < 2000


@pytest.mark.parametrize("is_deployed", [False, True])
def test_changed_initial_arrays_are_kept_by_the_process_or_received(
    is_deployed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After registration, the function returns a different model than it announced."""
    monkeypatch.setattr(
        "fl_lowrank.clients.initial_arrays.is_deployed", lambda: is_deployed
    )
    calls: list[int] = []

    def initial(context: Context) -> ArrayRecord:
        calls.append(1)
        if len(calls) <= NUM_NODES:  # during registration
            return pretrained()
        return record_of(body=np.ones((80, 100), np.float32))

    federation = Federation(initial)
    federation.train(rounds=3)
    assert len(federation.given) == 3 * NUM_NODES
    assert all(arrays_equal(x, pretrained()) for _, x in federation.given[:NUM_NODES])
    resent = [node for node, _, uncompressed in federation.sent if uncompressed]
    assert len(resent) == (NUM_NODES if is_deployed else 0)


def test_a_failing_function_costs_only_a_first_message(caplog) -> None:
    federation = Federation(lambda context: 1 / 0)
    federation.train(rounds=2)
    assert len(federation.given) == 2 * NUM_NODES
    assert not any(uncompressed for _, _, uncompressed in federation.sent)
    assert caplog.text.count("has raised ZeroDivisionError") == 1


def test_invalid_initial_arrays_raise_clear_errors() -> None:
    with pytest.raises(SettingError, match=r"initial_arrays to be .* found str"):
        CompressionMod(initial_arrays="model.pt")
    with pytest.raises(Exception, match=r"initial_arrays to be .* found int"):
        Federation(lambda context: 3).train()


def _list_arrays() -> list[np.ndarray]:
    return pretrained().to_numpy_ndarrays()


FORMS = {
    "record": pretrained(),
    "list": _list_arrays(),
    "other names": {f"p{i}": x for i, x in enumerate(reversed(_list_arrays()))},
    "state_dict": {n: torch.tensor(x.numpy()) for n, x in pretrained().items()},
    "module": torch.nn.ParameterList(map(torch.tensor, _list_arrays()[:3])),
    "function": _list_arrays,
    "function of the context": lambda context: _list_arrays(),
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_a_model_is_matched_by_content(form: str) -> None:
    federation = Federation(FORMS[form])
    federation.train()
    assert len(federation.given) == NUM_NODES
    assert all(arrays_equal(x, pretrained()) for _, x in federation.given)
    assert max(size for _, size, _ in federation.sent) < 400
