"""Tests for parsing and printing spec strings of compressors and rules."""

from dataclasses import MISSING, fields

import pytest

import fl_lowrank as fll
from fl_lowrank.compressors import (
    COMPRESSORS,
    F16,
    BySize,
    Identity,
    Natural,
    PowerSgd,
    RandK,
    Rsvd,
    Shrunk,
    SparseDithering,
    Then,
    TopK,
)
from fl_lowrank.errors import SettingError, SpecError
from fl_lowrank.parsing.rules import Rule, parse, parse_rules
from fl_lowrank.parsing.syntax import MAX_DEPTH, MAX_LENGTH
from fl_lowrank.types import Compressor

SPECS: dict[str, Compressor] = {
    "identity()": Identity(),
    "f16()": F16(),
    "natural()": Natural(),
    "topk(k=9)": TopK(k=9),
    "topk(fraction=0.01)": TopK(fraction=0.01),
    "randk(fraction=1e-05)": RandK(fraction=1e-5),
    "powersgd()": PowerSgd(),
    "powersgd(rank=2, num_iterations=3)": PowerSgd(rank=2, num_iterations=3),
    "rsvd(rank=1, oversampling=0, num_iterations=0)": Rsvd(1, 0, 0),
    "sparse_dithering(nu=0.2)": SparseDithering(nu=0.2),
    "topk(k=9) >> natural()": Then(TopK(k=9), Natural()),
    "topk(k=9) >> randk(k=3) >> f16()": Then(TopK(k=9), Then(RandK(k=3), F16())),
    "shrunk(inner=randk(k=3))": Shrunk(RandK(k=3)),
    "shrunk(inner=randk(k=3) >> identity())": Shrunk(Then(RandK(k=3), Identity())),
    "by_size(threshold=100, small=f16(), large=topk(k=9) >> f16())": BySize(
        100, F16(), Then(TopK(k=9), F16())
    ),
}


@pytest.mark.parametrize("spec", SPECS)
def test_spec_strings_and_compressors_round_trip(spec: str) -> None:
    compressor = parse(spec)
    assert compressor == SPECS[spec]
    assert type(compressor) is type(SPECS[spec])
    assert str(compressor) == spec
    assert parse(str(compressor)) == compressor


def test_spaces_and_order_do_not_matter() -> None:
    dense = "by_size(small=f16(),threshold=+7,large=topk(k=9)>>natural())"
    loose = " by_size ( large = topk( k=9 )\n>> natural( ) , threshold =7, small=f16())"
    assert parse(dense) == parse(loose) == BySize(7, F16(), Then(TopK(k=9), Natural()))


def test_number_literals_are_parsed() -> None:
    for literal, fraction in [("1", 1.0), (".5", 0.5), ("5.e-1", 0.5), ("1E-3", 1e-3)]:
        compressor = parse(f"topk(fraction={literal})")
        assert compressor == TopK(fraction=fraction)
        assert isinstance(compressor, TopK)
        assert type(compressor.fraction) is float
    long = "9" * 4000
    assert parse(f"topk(k={long})") == TopK(k=int(long))


@pytest.mark.parametrize("name", COMPRESSORS)
def test_every_compressor_name_parses_or_reports_its_required_settings(
    name: str,
) -> None:
    cls = COMPRESSORS[name]
    if any(f.default is MISSING for f in fields(cls)):
        with pytest.raises(SpecError, match=f"{name} needs "):
            parse(f"{name}()")
        return
    try:
        assert type(parse(f"{name}()")) is cls
    except SettingError:  # one of several optional settings is required
        with pytest.raises(SettingError, match=f"write {name}"):
            parse(f"{name}()")


def test_repeated_parsing_gives_independent_results() -> None:
    found = parse_rules("*.bias: f16(); *: topk(k=9)")
    assert isinstance(found, list)
    found.clear()
    again = parse_rules("*.bias: f16(); *: topk(k=9)")
    assert again == [Rule("*.bias", F16()), Rule("*", TopK(k=9))]


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ("", "expected a compressor, found the end"),
        ("   ", "expected a compressor, found the end"),
        ("topk(", "expected a value, found the end"),
        ("topk(k", "found k"),
        ("topk(k=", "expected a value, found the end"),
        ("topk(k=9", r"at its end: expected a comma or \), found the end"),
        ("topk(k=9))", r"expected the end, found \)"),
        ("topk(k=9) natural()", r"at character 11 \('natural\(\)'\): expected the end"),
        ("topk(k=9) >> ", "expected a compressor, found the end"),
        (">> topk(k=9)", "expected a compressor, found >>"),
        ("topk(k=9 fraction=1)", r"expected a comma or \), found fraction"),
        ("topk(k==9)", "expected a value, found ="),
        ("topk(k=9, k=9)", "k is given twice"),
        ("topk(k=--9)", "expected a value, found -"),
        ("topk(k=9); f16()", "expected 'pattern: compressor' for every rule"),
        ("topk(k=0x10)", "takes an integer, found 0x10"),
        ("topk(k=9\0)", "found \0"),
        ('topk(k="9', 'expected a value, found "'),
    ],
)
def test_grammar_errors_say_what_was_expected(spec: str, reason: str) -> None:
    with pytest.raises(SpecError, match=reason) as caught:
        parse(spec)
    assert "write for example 'topk(fraction=0.01) >> natural()'" in str(caught.value)


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ("topk(size=9)", "topk has no setting 'size'; its settings: fraction, k"),
        ("f16(k=9)", "f16 has no setting 'k'; its settings: none"),
        ("shrunk()", "shrunk needs inner"),
        ("by_size(small=f16())", "by_size needs threshold, large"),
        ("topk(k=1.5)", r"topk\(k\) takes an integer, found 1.5"),
        ("topk(k=true)", r"topk\(k\) takes an integer, found true"),
        ("topk(k=f16())", r"topk\(k\) takes an integer, found f16"),
        ("topk(fraction=false)", r"topk\(fraction\) takes a number, found false"),
        ("shrunk(inner=1)", "expected a compressor, found 1"),
        ("topk(name=1)", "no setting 'name'"),
        ("topk(__class__=1)", "no setting '__class__'"),
    ],
)
def test_unknown_missing_or_mistyped_settings_are_rejected(
    spec: str, reason: str
) -> None:
    with pytest.raises(SpecError, match=reason):
        parse(spec)


def test_unknown_compressor_error_lists_the_available_ones() -> None:
    for name in ("topk2", "then", "import", "Compressor"):
        with pytest.raises(SpecError, match=f"unknown compressor '{name}'") as caught:
            parse(f"{name}()")
        assert all(known in str(caught.value) for known in COMPRESSORS)


def test_length_and_depth_are_bounded() -> None:
    with pytest.raises(SpecError, match=f"at most {MAX_LENGTH} characters"):
        parse("topk(k=9)" + " " * MAX_LENGTH)
    with pytest.raises(SpecError, match=f"at most {MAX_LENGTH} characters"):
        parse_rules("*: f16();" * MAX_LENGTH)
    for opening, inner, closing in [
        ("identity() >> ", "f16()", ""),
        ("shrunk(inner=", "randk(k=1)", ")"),
    ]:
        deepest = opening * MAX_DEPTH + inner + closing * MAX_DEPTH
        assert str(parse(deepest)) == deepest
        with pytest.raises(SpecError, match=f"nested deeper than {MAX_DEPTH}"):
            parse(opening + deepest + closing)
    with pytest.raises(SpecError, match="nested deeper"):
        parse("shrunk(inner=" * 300)


def test_rules_round_trip() -> None:
    rules = parse_rules("*running_*: exact(); *.bias:f16() ;*: topk(k=9) >> natural()")
    assert rules == [
        Rule("*running_*", Identity()),
        Rule("*.bias", F16()),
        Rule("*", Then(TopK(k=9), Natural())),
    ]
    assert isinstance(rules, list)
    spec = "; ".join(map(str, rules))
    assert spec == "*running_*: identity(); *.bias: f16(); *: topk(k=9) >> natural()"
    assert parse_rules(spec) == rules


def test_parse_rules_returns_a_bare_compressor_unwrapped() -> None:
    assert parse_rules("topk(k=9)") == TopK(k=9)


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ("f16(); *: f16()", "expected 'pattern: compressor' for every rule"),
        ("*: f16(); f16()", "expected 'pattern: compressor' for every rule"),
        (": f16()", "expected 'pattern: compressor'"),
        ("*:", "expected a compressor, found the end"),
        ("*: f16() *: f16()", r"expected the end, found \*"),
        ("*: nothing()", "unknown compressor 'nothing'"),
    ],
)
def test_malformed_rules_are_rejected(spec: str, reason: str) -> None:
    with pytest.raises(SpecError, match=reason):
        parse_rules(spec)


def test_the_package_exports_both_parsers() -> None:
    assert fll.parse is parse
    assert fll.parse_rules is parse_rules
