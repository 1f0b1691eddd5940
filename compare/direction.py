"""Which change of a metric is a loss."""

from __future__ import annotations

import math
import re

_LOWER_IS_BETTER = re.compile(
    r"loss|losses|error|perplexity|err|r?mse|map?e|nll|ppl|[wc]er|fid"
)
_HIGHER_IS_BETTER = re.compile(
    r"accuracy|precision|recall|rouge[l\d]?|bleu\d?|dice|reward"
    r"|acc\d*|auc|auroc|f1|m?iou|map\d*|r2|psnr|ssim|ndcg"
)
_TOP_K = re.compile(r"top\d+")
#: Words that say where or how a metric is computed. Any other word may reverse the
#: direction, as in ``neg_log_loss``, ``loss_reduction`` or ``accuracy_gap``.
_NEUTRAL = re.compile(
    r"train(ing)?|fit|eval(uate|uation)?|val(id|idation)?|test(ing)?|dev"
    r"|server|clients?|global|local|cen|central(i[sz]ed)?|distributed|fed(erated)?"
    r"|personal(i[sz]ed)?|agg(regated)?|model|metrics?|round|epoch|batch|class"
    r"|mean|avg|average|median|weighted|balanced|macro|micro|total|overall|running"
    r"|best|worst|min|max|last|final|score|rate|at|top\d*|\d+"
    r"|root|squared|absolute|log|roc|pr|b?ce|cross|entropy|binary|categorical|sparse"
)
_NEGATION = re.compile(r"(^|\s)(1|100)?\s*[-/]")


def find_direction(metric: str) -> int:
    """Return 1 if a name clearly says that higher is better, -1 if lower, else 0."""
    spaced = re.sub(r"(?<=[a-z]{2})(?=[A-Z][a-z])", " ", metric).lower()
    all_words = re.findall(r"[^\W_]+", spaced)
    words = [word for word in all_words if not _NEUTRAL.fullmatch(word)]
    if _NEGATION.search(metric):
        return 0
    if not words:
        return 1 if any(map(_TOP_K.fullmatch, all_words)) else 0
    if all(map(_HIGHER_IS_BETTER.fullmatch, words)):
        return 1
    is_loss = words == ["dice", "loss"] or all(map(_LOWER_IS_BETTER.fullmatch, words))
    return -1 if is_loss else 0


def measure_harm(metric: str, difference: float) -> float:
    """Return by how much a metric got worse; without a direction, any change counts."""
    if math.isnan(difference):
        return math.inf
    direction = find_direction(metric)
    return -direction * difference if direction else abs(difference)
