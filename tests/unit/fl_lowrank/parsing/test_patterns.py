"""Tests for reporting name patterns that match no array, before training starts."""

import pytest

from fl_lowrank.errors import SettingError
from fl_lowrank.parsing.names import split_names
from fl_lowrank.parsing.patterns import check_patterns, check_rules

NAMES = ["conv1.weight", "conv1.bias", "bn1.running_mean", "fc.weight", "fc.bias"]


@pytest.mark.parametrize(
    "pattern", ["*", "*.bias", "fc.bias", "conv?.*", "[cf]*", "*running_*"]
)
def test_matching_patterns_cause_no_warning(pattern: str) -> None:
    assert check_patterns("exact", [pattern], NAMES) == []


@pytest.mark.parametrize(
    ("pattern", "suggestion"),
    [
        ("fc.baias", "fc.bias"),
        ("FC.bias", "fc.bias"),
        ("bias", "*bias"),
        ("Conv*", "conv*"),
        ("*.BIAS", "*.bias"),
    ],
)
def test_misspelled_name_or_wrong_case_is_rejected_with_a_suggestion(
    pattern: str, suggestion: str
) -> None:
    with pytest.raises(SettingError) as caught:
        check_patterns("exact", [pattern], NAMES)
    assert f"exact: {pattern!r} matches no array" in str(caught.value)
    assert f"did you mean {suggestion!r}?" in str(caught.value)
    assert "its arrays: conv1.weight, conv1.bias" in str(caught.value)


@pytest.mark.parametrize(
    ("pattern", "suggestion"),
    [("*.bais", "'*.bias'"), ("conv3*", "'conv1*'"), ("encoder*", None)],
)
def test_unmatched_wildcard_only_warns(pattern: str, suggestion: str | None) -> None:
    (warning,) = check_patterns("exact", [pattern, "*"], NAMES)
    assert f"{pattern!r} matches no array of the model" in warning
    assert (f"did you mean {suggestion}?" in warning) == (suggestion is not None)


@pytest.mark.parametrize(
    ("rules", "message"),
    [
        (
            "*: natural(); fc.bias: f16()",
            "'fc.bias: f16()' is never used, because the earlier rule '*: n",
        ),
        ("*: natural(); gru*: f16()", "'gru*: f16()' is never used"),
        ("*.bias: natural(); fc.bias: f16(); *: f16()", "'fc.bias: f16()' is never"),
    ],
)
def test_an_unreachable_rule_is_rejected(rules: str, message: str) -> None:
    with pytest.raises(SettingError) as caught:
        check_rules("uplink", rules, NAMES)
    assert message in str(caught.value)


@pytest.mark.parametrize(
    "rules",
    [
        "natural()",
        "*.bias: f16(); *: natural()",
        "*.bias: f16(); fc.bias: f16(); *: natural()",  # shadowed, but by the same spec
        "conv?.bias: f16(); conv*: natural(); *: f16()",
        "fc.*: f16(); *.bias: natural(); *: f16()",
        "*.weight: topk(fraction=linear(0.5, 0.1, rounds=9)); *: f16()",
    ],
)
def test_reachable_rules_are_accepted(rules: str) -> None:
    assert check_rules("uplink", rules, NAMES) == []


def test_warning_truncates_a_long_list_of_names() -> None:
    names = [f"layer{i}" for i in range(100)]
    (warning,) = check_patterns("exact", ["bias*"], names)
    assert warning.endswith("layer7 and 92 more)")


@pytest.mark.parametrize(
    ("given", "names"),
    [
        ("*.bias", ("*.bias",)),
        ("*.bias, bn*", ("*.bias", "bn*")),
        ("*.bias; bn*\n", ("*.bias", "bn*")),
        ("*.bias bn*", ("*.bias", "bn*")),
        ("'*.bias', “bn*”", ("*.bias", "bn*")),
        (["b, c", "'d'"], ("b", "c", "d")),
        (["my layer"], ("my layer",)),
        ("[a,b]*, c", ("[a,b]*", "c")),
        ((1, 2), ("1", "2")),
        ("", ()),
        ([], ()),
    ],
)
def test_split_names_accepts_common_list_syntaxes(
    given: object, names: tuple[str, ...]
) -> None:
    assert split_names(given) == names
