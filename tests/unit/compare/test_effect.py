"""The numbers of the table, on runs that are small enough to check mentally."""

import math

import pytest

from fl_lowrank.compare.judging.effect import compute_effect, measure_harm
from fl_lowrank.compare.record import Call, RunRecord


def create_run(sizes, accuracies, seconds):
    """Two clients, of weights 1 and 3, exchange the given bytes in each round."""
    calls = [
        Call(round_, i, "train", size, size, seconds, 1 + 2 * i, {"train acc": value})
        for round_, size in enumerate(sizes, 1)
        for i, value in enumerate(accuracies)
    ]
    return RunRecord(calls, seconds={"mod": 4 * seconds, "server": 1 + seconds})


def test_the_effect_of_two_seeds():
    plain = create_run([1000, 1000], [80, 80], 0)
    runs = [create_run([400, 100], values, 1) for values in ([76, 80], [80, 76])]
    effect = compute_effect([(plain, run) for run in runs], {"link": (1000, 4000)})
    assert effect.differences["train acc"].mean == -2
    assert effect.differences["train acc"].standard_error == pytest.approx(1)
    assert effect.worst_client["train acc"].mean == -4
    assert (effect.ratio, effect.ratio_last_rounds) == (4, 10)
    assert effect.added_cpu_seconds == 5
    # A client saves 12,000 bits each way, and loses 2 s, plus 1 s on the server.
    assert effect.break_even == 8000
    assert effect.saved_seconds == {"link": 12 + 3 - 3}


@pytest.mark.parametrize(
    ("name", "difference", "harm"),
    [
        ("eval_acc", 1, -1),
        ("dice_loss", 1, 1),
        ("val-RMSE", -1, -1),
        ("neg_log_loss", -1, 1),
        ("gloss_accuracy", -1, 1),
        ("error_detection_f1", -1, 1),
        ("loss_reduction", -1, 1),
        ("server 1-accuracy", 1, 1),
        ("evaluate val/mAP", 1, -1),
        ("testAccuracy", 1, -1),
        ("top5_error", -1, -1),
        ("Pixel Accuracy", 1, -1),
        ("dice_coefficient", 1, -1),
        ("Jaccard Index", 1, -1),
        ("metrics/mAP50-95(B)", 1, -1),
        ("mean_token_accuracy", 1, -1),
        ("MeanIoU", 1, -1),
        ("ROUGE-L", 1, -1),
        ("rougeLsum", 1, -1),
        ("exact_match", 1, -1),
        ("matthews_correlation", 1, -1),
        ("word_error_rate", -1, -1),
        ("hausdorff_distance_95", -1, -1),
        ("dice_coef_loss", -1, -1),
        ("jaccard_distance", 1, 1),
        ("loss_coefficient", -1, 1),
        ("learning_rate", -1, 1),
        ("accepted", 1, 1),
        ("accepted", -1, 1),
        ("accuracy", math.nan, math.inf),
    ],
)
def test_harm_follows_the_name_of_a_metric(name, difference, harm):
    assert measure_harm(name, difference) == harm
