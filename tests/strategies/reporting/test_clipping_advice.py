"""The warning about clipped updates advises only the settings that a run lacks."""

from __future__ import annotations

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
def test_only_missing_settings_are_advised(api, feedback, uplink):
    initial = np.random.default_rng(0).standard_normal((40, 50), np.float32)
    app = ListApp([initial], take_clipped_step, num_rounds=2)
    text = " ".join(app.run(api, {"feedback": feedback, "uplink": uplink}).warnings)
    assert ('feedback="plain"' in text) == (feedback != "plain")
    assert (TOPK in text) == (uplink != TOPK)
    assert ("clipped" in text) == ((feedback, uplink) != ("plain", TOPK))
