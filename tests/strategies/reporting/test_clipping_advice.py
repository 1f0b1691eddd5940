"""The warning about clipped updates names only the settings that can lengthen them."""

import numpy as np
import pytest

from tests.support.list_apps import APIS, ListApp

TOPK = "*: topk(fraction=0.3)"


def take_clipped_step(model, client, round_):
    step = np.random.default_rng([client, round_]).standard_normal((40, 50), np.float32)
    return [model[0] + step / np.linalg.norm(step)]


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("feedback", ["plain", "ef"])
@pytest.mark.parametrize("uplink", [TOPK, "natural()"])
@pytest.mark.quick_cases("natural()-ef-legacy")
def test_only_unsafe_settings_are_named(api, feedback, uplink):
    initial = np.random.default_rng(0).standard_normal((40, 50), np.float32)
    app = ListApp([initial], take_clipped_step, num_rounds=2)
    text = " ".join(app.run(api, {"feedback": feedback, "uplink": uplink}).warnings)
    assert ('feedback="ef' in text) == (feedback != "plain")
    assert ("natural()" in text) == (uplink != TOPK)
    assert ('use uplink="auto"' in text) == ((feedback, uplink) != ("plain", TOPK))
