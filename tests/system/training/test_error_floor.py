"""Long runs report the floor of error feedback, and only a real one."""

import numpy as np
import pytest
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed
from tests.support.small_runs import app_of, logged, record_of, train

SIZE = 600
OPTIMA = np.random.default_rng(0).normal(size=(4, SIZE))
ZEROS = np.zeros(SIZE)


def fit(app: ClientApp, num_rounds: int, **settings: object) -> np.ndarray:
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0, **settings)
    result = train(strategy, app, arrays=record_of(w=ZEROS), num_rounds=num_rounds)
    return result.arrays["w"].numpy()


def relative_error(found: np.ndarray, expected: np.ndarray) -> float:
    return float(np.linalg.norm(found - expected) / np.linalg.norm(expected))


@pytest.mark.parametrize(
    ("settings", "stalls"),
    [
        ({"uplink": "waterfill(nmse=0.2)"}, True),
        ({"uplink": "topk(fraction=0.3)"}, True),
        ({"uplink": "waterfill(nmse=0.2)", "feedback": "efdiana"}, False),
        ({"uplink": "waterfill(nmse=0.2)", "feedback": "ef21"}, False),
    ],
    ids=str,
)
def test_error_floor_is_reported_once(settings: dict[str, str], stalls: bool) -> None:
    app = app_of(lambda arrays, i: {"w": 0.7 * arrays["w"] + 0.3 * OPTIMA[i]})
    with logged() as lines:
        error = relative_error(fit(app, 50, **settings), OPTIMA.mean(0))
    assert (error > 1e-2) if stalls else (error < 1e-3)
    assert sum('feedback="efdiana"' in line for line in lines) == stalls


def test_a_random_walk_is_not_reported_as_an_error_floor() -> None:
    noise = np.random.default_rng(1)
    app = app_of(lambda arrays, _: {"w": arrays["w"] + noise.normal(size=SIZE)})
    with logged() as lines:
        fit(app, 50, uplink="waterfill(nmse=0.2)")
    assert not any("error floor" in line for line in lines)
