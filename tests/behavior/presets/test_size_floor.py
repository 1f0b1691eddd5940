"""The default's size targets rise to 4,000 bytes, but at most to 25% of the model."""

import logging

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.defaults import DEFAULT_DOWNLINK, DEFAULT_UPLINK, PRESETS
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.strategies.precision.size_targets import raise_size_targets
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import Request
from tests.support import legacy_secure
from tests.support.front_ends import FRONT_ENDS, draw_model, run_front_end

#: 40,000 bytes, of which the floor is a tenth.
MODEL = draw_model((50, 100), (40, 125))
WRITTEN = {"uplink": DEFAULT_UPLINK, "downlink": DEFAULT_DOWNLINK}


def read_ratios(spec):
    codec = ModelCodec(parse_scheduled(str(spec)).at(1))
    return [compressor.ratio for compressor in codec.compressors]


def find_ratios(front_end="Compressed", model=MODEL, **settings):
    """Return the last size targets of a run: the uplink's, then the downlink's."""
    outcome = run_front_end(front_end, model, **settings)
    return read_ratios(outcome.uplinks[-1]) + read_ratios(outcome.downlink)


def measure_last_messages(step, **settings):
    outcome = run_front_end("Compressed", MODEL, step=step, num_rounds=4, **settings)
    last = outcome.run.state.ledger.rounds()[-1]
    return [last["bytes_up"] / 2, last["bytes_down"] / 2]


@pytest.fixture
def uplinks(monkeypatch):
    """The spec strings of all requests."""
    found, pack = [], Request.pack

    def record(request):
        found.append(request.codec)
        return pack(request)

    monkeypatch.setattr(Request, "pack", record)
    return found


@pytest.mark.parametrize(
    ("model_bytes", "absence", "up", "down"),
    [
        (0, 1, 0.01, 0.01),
        (100, 1, 0.25, 0.25),
        (20_000, 4, 0.2, 0.2),
        (160_000, 2, 0.025, 0.025),
        (160_000, 3, 0.03, 0.025),
        (400_000, 1, 0.01, 0.01),
        (10**12, 4, 0.04, 0.01),
    ],
)
def test_the_larger_of_floor_and_absence_applies(model_bytes, absence, up, down):
    assert raise_size_targets(PRESETS["default"], model_bytes, absence) == (
        DEFAULT_UPLINK.replace("ratio=0.01", f"ratio={up}"),
        DEFAULT_DOWNLINK.replace("ratio=0.01", f"ratio={down}"),
    )


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_every_front_end_has_the_floor(front_end):
    assert find_ratios(front_end) == [0.1, 0.1]


def test_both_messages_take_about_4000_bytes():
    rng = np.random.default_rng(0)

    def draw_update(shape):
        """Return an update whose error target needs few bytes."""
        product = np.outer(*(rng.normal(size=size) for size in shape))
        return (1e-3 * product + 1e-5 * rng.normal(size=shape)).astype("f4")

    def step(arrays):
        return [x + draw_update(x.shape) for x in arrays]

    assert measure_last_messages(step) == pytest.approx([4000, 4000], rel=0.2)
    assert max(measure_last_messages(step, **WRITTEN)) < 2000


def test_nothing_is_padded():
    without_floor = measure_last_messages(list, **WRITTEN)
    assert measure_last_messages(list) == pytest.approx(without_floor, abs=50)


SETTINGS = {
    "written": (WRITTEN, [0.01, 0.01]),
    "written uplink": ({"uplink": DEFAULT_UPLINK}, [0.01, 0.1]),
    "written downlink": ({"downlink": DEFAULT_DOWNLINK}, [0.1, 0.01]),
    "rules": (
        {link: f"0: {spec}; *: auto" for link, spec in WRITTEN.items()},
        [0.01, 0.1, 0.01, 0.1],
    ),
    "two autos": (dict.fromkeys(WRITTEN, "0: auto; *: auto"), [0.1] * 4),
    "switched on": ({"downlink": True}, [0.1, 0.1]),
    "compact": ({"preset": "compact"}, [0.01, 0.005]),
    "compact switched on": ({"preset": "compact", "downlink": True}, [0.01, 0.01]),
    "precise": ({"preset": "precise"}, [0.105263, 0.105263]),
    "uplink of another wrapper": (
        {"uplink": Compressed(FedAvg(), preset="compact").uplink},
        [0.01, 0.1],
    ),
    "optimizer": ({"strategy": "FedAdam"}, [0.025, 0.02]),
    "optimizer switched on": ({"strategy": "FedAdam", "downlink": True}, [0.025, 0.02]),
    "no feedback": ({"feedback": "plain"}, [0.025, 0.01]),
    "ef21": ({"feedback": "ef21"}, [0.1, 0.1]),
    "exact": ({"exact": 0}, [0.1, 0.1]),
    "personal": ({"personal": 0}, [0.1, 0.1]),
}


@pytest.mark.parametrize("name", SETTINGS)
def test_only_the_usual_auto_has_the_floor(name):
    settings, expected = SETTINGS[name]
    assert find_ratios(**settings) == expected


def test_control_variates_get_no_floor():
    assert find_ratios(model=[*MODEL, *map(np.zeros_like, MODEL)]) == [0.01, 0.01]


@pytest.mark.parametrize("front_end", ["Compressed", "legacy", "CompressedGrid"])
def test_integers_do_not_count_even_after_averaging(front_end):
    def step(arrays):
        return [1.01 * arrays[0], *arrays[1:]]

    model = [*MODEL, np.arange(5000)]
    assert find_ratios(front_end, model, step=step) == [0.1, 0.1]


def send(grid, *models):
    """Send each model, which is a list of records, to one client."""
    contents = (
        RecordDict(dict(zip(("arrays", "more"), map(ArrayRecord, x), strict=False)))
        for x in models
    )
    pairs = zip(contents, grid.get_node_ids(), strict=False)
    replies = grid.send_and_receive([Message(*pair, "train") for pair in pairs])
    assert not any(reply.has_error() for reply in replies)


def test_the_floor_follows_the_largest_whole_model(uplinks):
    app = ClientApp(mods=[CompressionMod()])

    @app.train()
    def return_model(message, context):
        message.content["metrics"] = MetricRecord({"num-examples": 1})
        return Message(message.content, reply_to=message)

    grid = CompressedGrid(LoopbackGrid(app, 2))
    for models, expected in (
        ([[MODEL]], 0.1),
        ([[[x.astype("f8") for x in MODEL]]], 0.05),  # widened, so the same bytes
        ([[MODEL[:1]]], 0.2),
        ([[MODEL[:1]], [MODEL]], 0.1),
        ([[MODEL[:1], MODEL[1:]]], 0.1),
        ([[draw_model((100_000,))]], 0.01),
    ):
        send(grid, *models)
        assert read_ratios(uplinks[-1]) == [expected]
    assert read_ratios(grid._run.state.downlink.server.requirements.spec) == [0.01]


def test_secure_aggregation_has_the_floor_only_on_the_downlink(uplinks):
    outcome = legacy_secure.federate(num_rounds=2, model=MODEL)
    downlink = outcome.strategy._current_run.state.downlink
    assert read_ratios(downlink.server.requirements.spec) == [0.1]
    assert read_ratios(uplinks[-1]) == [0.01]


@pytest.mark.parametrize("name", ["switched on", "written", "precise"])
def test_the_log_names_an_active_floor_beside_a_low_ratio(name, caplog):
    caplog.set_level(logging.INFO, "flwr")
    settings, _ = SETTINGS[name]
    run_front_end("Compressed", draw_model((30, 30)), **settings)
    assert "ratio is only" in caplog.text
    assert caplog.text.count("size floor") == (name != "written")
