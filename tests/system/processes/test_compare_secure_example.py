"""`compare` runs the example of secure aggregation."""

from fl_lowrank.compare import compare_app
from tests.support.examples import FOLDER


def test_compare_runs_the_example_with_its_noise_control():
    app, config = FOLDER / "secure-aggregation", {"num-rounds": 3}
    comparison = compare_app(app, presets=["default"], num_clients=5, run_config=config)
    (ours,), (control,) = comparison.runs["default"], comparison.control_runs
    assert not any((ours.error, control.error, ours.warnings, control.warnings))
    assert "lossless update" in {row["mode"] for row in control.arrays}
    assert "compressed" not in {row["mode"] for row in control.arrays}
    assert comparison.effects["default"].ratio > 3
