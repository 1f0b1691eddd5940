"""An app's unit tests can call a wrapped strategy's methods without a run."""

from unittest.mock import MagicMock, Mock

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ClientManager
from flwr.server import strategy as legacy
from flwr.server.client_proxy import ClientProxy
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

from fl_lowrank.errors import ProtocolError
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid

MODEL = ArrayRecord([np.ones(3)])


def build_reply(weight, value):
    metrics = MetricRecord({"num-examples": weight, "loss": value})
    content = {"arrays": ArrayRecord([np.full(3, value)]), "metrics": metrics}
    return Message(RecordDict(content), reply_to=Message(RecordDict(), 5, "train"))


@pytest.mark.parametrize(
    "settings",
    [{}, {"uplink": None}, {"max_norm": None, "checkpoint": "", "moments": False}],
)
def test_methods_call_the_inner_strategy_and_warn_once(settings, caplog):
    grid = LoopbackGrid(ClientApp(), 10)
    strategy = Compressed(FedAvg(0.5, 0.3), **settings)
    for method, count in (
        (strategy.configure_train, 5),
        (strategy.configure_evaluate, 3),
    ):
        messages = method(7, MODEL, ConfigRecord(), grid)
        assert [dict(m.content["config"]) for m in messages] == [
            {"server-round": 7}
        ] * count
    replies = [build_reply(10, 2.0), build_reply(30, 6.0)]
    arrays, metrics = strategy.aggregate_train(7, replies)
    assert arrays["0"].numpy().tolist() == [5.0] * 3
    assert (
        dict(metrics) == dict(strategy.aggregate_evaluate(7, replies)) == {"loss": 5.0}
    )
    assert caplog.text.count("nothing is compressed") == 1


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"personal": 0}, "personal="),
        ({"uplink": Compressed(FedAvg(), personal="head").uplink}, "personal="),
        ({"checkpoint": "run.pt"}, "checkpoint="),
        ({"resume": "run.pt"}, "resume="),
        ({"moments": True}, "moments="),
        ({"max_norm": 1000.0}, "max_norm="),
        (
            {
                "inner": DifferentialPrivacyServerSideFixedClipping(
                    FedAvg(), 1.0, 1.0, 2
                )
            },
            "differential privacy",
        ),
    ],
)
def test_methods_raise_if_a_setting_needs_a_run(settings, named):
    strategy = Compressed(**{"inner": FedAvg()} | settings)
    for method in strategy.configure_train, strategy.configure_evaluate:
        with pytest.raises(ProtocolError, match=named):
            method(1, MODEL, ConfigRecord(), Mock())
    for method in strategy.aggregate_train, strategy.aggregate_evaluate:
        with pytest.raises(ProtocolError, match=named):
            method(1, [])


@pytest.mark.parametrize("make_proxy", [Mock, lambda: Mock(ClientProxy), object])
@pytest.mark.parametrize("make_manager", [Mock, MagicMock, lambda: Mock(ClientManager)])
def test_the_client_manager_may_be_a_mock(make_manager, make_proxy):
    manager, proxies = make_manager(), [make_proxy(), make_proxy()]
    manager.num_available.return_value, manager.sample.return_value = 2, proxies
    model = ndarrays_to_parameters([np.ones(3)])
    strategy = Compressed(legacy.FedAvg(initial_parameters=model))
    assert strategy.initialize_parameters(manager) == model
    for method in strategy.configure_fit, strategy.configure_evaluate:
        for sent in model, None, Mock(), MagicMock():
            found = [(proxy, ins.parameters) for proxy, ins in method(1, sent, manager)]
            assert found == [(proxy, sent) for proxy in proxies]
    manager.register.assert_not_called()


def test_the_inner_strategy_may_be_a_mock():
    inner = MagicMock()
    assert (
        Compressed(inner).aggregate_train(1, []) is inner.aggregate_train.return_value
    )
