"""What the name of a metric tells: which change is a loss, and what it measures."""

import math
import re
from collections.abc import Mapping

#: The directions that a user can declare.
SIGNS = {"higher": 1, "lower": -1}

_LOWER_IS_BETTER = re.compile(
    r"loss|losses|error|perplexity|err|n?r?msl?e|s?map?e|nll|ppl|[wce]er|fid|bp[bc]"
    r"|logloss|crossentropy|hausdorff|hd(95)?|assd|brier|ece|lpips|f[pn]r"
)
#: Scores of at most 1, or 100%, whose differences are given in points.
_SCORE = re.compile(
    r"accuracy|precision|recall|sensitivity|specificity|acc\d*|f[12]|f1?score|t[pn]r"
    r"|(roc|pr)?auc|auroc|auprc?|m?ap\d*|m?iou|m?dice|dsc|jaccard|kappa|mcc|matthews"
    r"|rouge(l|lsum|\d)?|(sacre)?bleu\d?|meteor|chrf|exactmatch|ndcg|mrr|hits?|cindex"
    r"|r2|ssim|pearsonr?|spearmanr?|concordance|success|win"
)
_HIGHER_IS_BETTER = re.compile(rf"{_SCORE.pattern}|rewards?|rew|returns?|psnr")
_TOP_K = re.compile(r"top\d+")
_EVALUATION = re.compile(r"eval(uate|uation)?|val(id|idation)?|test(ing)?|dev")
#: Words that say where or how a metric is computed. Any other word may reverse the
#: direction, as in ``neg_log_loss``, ``loss_reduction`` or ``accuracy_gap``.
_NEUTRAL = re.compile(
    rf"train(ing)?|fit|{_EVALUATION.pattern}"
    r"|server|clients?|global|local|cen|central(i[sz]ed)?|distributed|fed(erated)?"
    r"|personal(i[sz]ed)?|agg(regated)?|model|metrics?|round|epoch|batch|class\d*"
    r"|mean|avg|average|median|weighted|balanced|macro|micro|total|overall|running"
    r"|best|worst|min|max|last|final|score|rate|at|top\d*|k|\d+|per|percent(age)?"
    r"|root|squared|absolute|log|roc|pr|binary|categorical|sparse"
    r"|pixel|voxel|token|word|char(acter)?|sentence|sequence|image|b?box|mask"
    r"|seg(mentation)?|cls|classification|multi(class|label)|recon(struction)?"
    r"|cohens?|episodes?|episodic|ep|rollout|cumulative|discounted"
)
#: Words that say which loss is meant. Next to a score, as in ``dice_ce``, the name
#: suggests both directions, and so has none.
_LOSS_FUNCTION = re.compile(r"b?ce|entropy|dfl|focal|l[12]")
#: Names of several words, and the one word that stands for each. Elsewhere, such a
#: word is not neutral: ``loss_coefficient`` is a hyperparameter.
_PHRASES = {
    r"(dice|jaccard|concordance)( similarity)?( coeff?| coefficient| index)?": r"\1",
    r"(matthews|pearson|spearman) (corr|corrcoef|correlation)( coefficient)?": r"\1",
    r"(hausdorff) distance|(rouge) l(sum)?": r"\1\2",
    r"(dice|jaccard|iou) loss": "loss",
    r"cross entropy": "loss",
    r"intersection over union|io u": "iou",
    r"exact match": "exactmatch",
    r"c index": "cindex",
    r"f1? (score|measure)": "f1",
}
#: Ultralytics marks the metrics of boxes, masks and poses in this way.
_TASK_SUFFIX = re.compile(r"\([BMP]\)$")
_MACHINE = re.compile(
    r"(run|wall)?times?|timer|timing|timestamp|duration|elapsed|latency|seconds?|secs?"
    r"|ms|throughput|cpu|gpu|v?ram|mem|memory|rss|loadavg"
)
#: The time of an episode may be what an agent has learned to extend.
_SIMULATED = re.compile(r"episodes?|ep|survival")
_NEGATION = re.compile(r"(^|\s)(1|100)?\s*[-/]")


def find_direction(metric: str, declared: Mapping[str, str] | None = None) -> int:
    """Return 1 if higher is better, -1 if lower is, and 0 if that is unknown.

    ``declared`` holds the user's directions, by row of the table or by metric.
    """
    for name in (metric, metric.partition(" ")[2]):
        if declared and name in declared:
            return SIGNS[declared[name]]
    if _consists_of(metric, _HIGHER_IS_BETTER):
        return 1
    return -1 if _consists_of(metric, _LOWER_IS_BETTER) else 0


def measure_harm(
    metric: str, difference: float, declared: Mapping[str, str] | None = None
) -> float:
    """Return by how much a metric got worse; without a direction, any change counts."""
    if math.isnan(difference):
        return math.inf
    direction = find_direction(metric, declared)
    return -direction * difference if direction else abs(difference)


def is_score(metric: str) -> bool:
    """Return whether a metric is a fraction or percentage, as an accuracy is."""
    return _consists_of(metric, _SCORE)


def is_training_metric(metric: str) -> bool:
    """Return whether a metric comes from training, and not from held-out data."""
    source, *words = _split_words(metric)
    return source == "train" and not any(map(_EVALUATION.fullmatch, words))


def is_about_machine(metric: str) -> bool:
    """Return whether a name means a duration or a machine's load, and no quality."""
    words = _split_words(metric)
    others = _LOWER_IS_BETTER, _HIGHER_IS_BETTER, _SIMULATED
    return any(map(_MACHINE.fullmatch, words)) and not any(
        pattern.fullmatch(word) for pattern in others for word in words
    )


def _split_words(metric: str) -> list[str]:
    name = _TASK_SUFFIX.sub("", metric)
    spaced = re.sub(r"(?<=[a-z]{2})(?=[A-Z])", " ", name).lower()
    text = " ".join(re.findall(r"[^\W_]+", spaced))
    for phrase, word in _PHRASES.items():
        text = re.sub(rf"\b(?:{phrase})\b", word, text)
    return text.split()


def _consists_of(metric: str, pattern: re.Pattern[str]) -> bool:
    """Return whether a name has words of a pattern, and otherwise only neutral ones."""
    all_words = _split_words(metric)
    words = [word for word in all_words if not _NEUTRAL.fullmatch(word)]
    if pattern is _LOWER_IS_BETTER:
        words = [word for word in words if not _LOSS_FUNCTION.fullmatch(word)]
    elif not words and any(map(_TOP_K.fullmatch, all_words)):
        words = ["accuracy"]
    if not words or _NEGATION.search(metric):
        return False
    return all(map(pattern.fullmatch, words))
