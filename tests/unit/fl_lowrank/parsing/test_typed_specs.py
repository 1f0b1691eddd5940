"""Tests that the parser accepts common spellings of specs, and no ambiguous ones."""

import re
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import fl_lowrank as fll
from fl_lowrank.errors import CompressionError, SettingError, SpecError
from fl_lowrank.feedback import named
from fl_lowrank.parsing import names, numbers
from fl_lowrank.parsing.syntax import MAX_LENGTH
from tests.support.instances import INSTANCES
from tests.support.work import count_lines

#: Canonical spec strings, each with equivalent spellings.
COMPRESSORS = {
    "topk(fraction=0.01)": [
        *("TopK(fraction=0.01)", "top-k(fraction=0.01)", "top_k(fraction=0.01)"),
        *("topk(fraction=1%)", "topk(fraction = 1 %)", "topk(fraction=1/100)"),
        *("topk(0.01)", "topk(1%)", "topk(fraction=.01)", "topk(fraction=1e-2)"),
        *("topk(fraction=0.01);", "topk(fraction=0.01),", "topk(fraction=0.01, )"),
        *("topk(Fraction=0.01)", "topk(frac=0.01)", "topk(fraction: 0.01)"),
        *("topk{fraction=0.01}", "topk[0.01]", "topk(fraction='0.01')"),
        *("'topk(fraction=0.01)'", "“topk(fraction=0.01)”", "`topk(0.01)`"),
        *("topk(fraction\u00a0=\u00a00.01)", "topk(fraction=0.01)\u200b\r\n"),
        *("\ufefftopk(fraction=0.01)", "topk(fraction=\u0660.\u0660\u0661)"),
        *("topk(fraction=0.01) # one percent", "# all\ntopk(fraction=0.01)"),
        "\uff54\uff4f\uff50\uff4b\uff08\uff10\uff0e\uff10\uff11\uff09",  # full width
    ],
    "topk(k=1000)": [
        *("topk(k=1e3)", "topk(k=1_000)", "topk(k=1 000)", "topk(k=1000.0)"),
        *("topk(1000)", "topk(k=1k)", 'topk(k="1000")', "topk(k=01000)"),
    ],
    "natural()": ["natural", "NATURAL()", "Natural", "natural( )"],
    "f16()": ["fp16()", "float16", "half", "f16"],
    "identity()": ["Identity()", "exact()", "none", "None"],
    "powersgd(rank=4)": ["power_sgd(rank=4)", "PowerSGD(4)", "powersgd(rank=4.0)"],
    "powersgd(ratio=0.1)": ["powersgd(0.1)", "powersgd(10%)"],
    "ecsq(nmse=0.01)": ["ecsq(nmse=1e\u22122)", "ECSQ(nmse=1%)"],
    "budget(bytes=100000)": [
        *("budget(bytes=100kB)", "budget(100 kB)", "budget(bytes=1e5)"),
        *("budget(bytes=100_000)", "budget(bytes=100 000)", "budget(bytes=0.1MB)"),
        "budget(bytes=1e5 bytes)",
        "budget(100000, dither)",
    ],
    "budget(bytes=4096)": ["budget(bytes=4KiB)", "budget(bytes=4 KiB)"],
    'budget(bytes=9, method="topk")': [
        *("budget(bytes=9, method='topk')", "budget(bytes=9, method=TopK)"),
        'budget(bytes=9, method="Top-K")',
    ],
    "topk(fraction=0.01) >> natural()": [
        *("topk(0.01)>>natural", "topk(0.01) > > natural()", "topk(0.01) -> natural()"),
        *("topk(0.01) | natural()", "topk(0.01) » natural()", "topk(0.01)\n>> natural"),
    ],
    "shrunk(inner=randk(fraction=0.1))": [
        *("shrunk(randk(10%))", "shrunk(inner='randk(10%)')"),
    ],
    "by_size(threshold=100, small=f16(), large=topk(k=9))": [
        "BySize(100, f16, topk(9))",
        "by-size(\n  100,  # entries\n  small: f16,\n  large: topk(9),\n)",
    ],
}

#: The same for rules and schedules.
RULES = {
    "*.bias: f16(); *: topk(k=9)": [
        *("*.bias: f16(); *: topk(k=9);", "*.bias: f16()\n*: topk(k=9)\n"),
        *("'*.bias': 'f16()', '*': \"topk(k=9)\"", "*.bias: 'f16'\n*: 'topk(9)'"),
        '{"*.bias": "f16()", "*": "topk(k=9)"}',
        *("*.bias: f16(), *: topk(k=9)", "*.bias : f16 ;; * : topk(9)"),
        *("'*.bias': f16(); \"*\": topk(k=9)", "*.bias = f16(); * = topk(k=9)"),
        "# small ones; all: of them\n*.bias: f16()  # don't\n\n*: topk(k=9)  # rest",
        "\ufeff*.bias: f16();\r\n*: topk(k=9);\r\n",
    ],
    "b: identity(); bn*: identity(); *: f16()": [
        *("b, bn*: exact(); *: f16()", "b,\nbn*: exact()\n*: f16()"),
        *("'b', 'bn*': none; *: f16()", "b,bn*,: identity;*:fp16"),
    ],
    "[ab,]*: f16(); *: natural()": ["[ab,]*: f16; *: natural"],
    "dense/kernel?0: f16(); *: natural()": ['"dense/kernel:0": f16; *: natural'],
    "a#1: f16(); *: natural()": ["a#1: f16 #1; *: exact\n*: natural"],
    "topk(fraction=cosine(0.5, 0.01, rounds=100))": [
        *("topk(fraction=Cosine(50%, 1%, 100))", "topk(cosine(0.5,0.01,rounds=1e2))"),
    ],
    "powersgd(rank=linear(8, 1, rounds=15))": ["powersgd(rank=linear(8, 1, 15.0))"],
    'budget(bytes=steps(90, at=3, then=1000), method="topk")': [
        "budget(bytes=steps(90, at=3, then=1kB), method=topk)"
    ],
}

FEEDBACKS = {
    "ef": ["EF", " ef ", "ef()", "'ef'", "ef;"],
    "ef21": ["EF21", "ef-21", "Ef21\u200b"],
    "ef21sgdm(momentum=0.1)": [
        *("EF21-SGDM", "ef21sgdm(0.1)", "ef21sgdm(momentum=10%)", "ef21_sgdm(mom=0.1)"),
        "ef21sgdm(momentum = 0.1);",
    ],
    "ef(precision=bfloat16)": [
        *("ef(precision='bfloat16')", 'ef(precision="BFloat16")', "ef(bf16)"),
    ],
    "plain": ["none", "None", "plain()"],
    "diana(rate=0.1)": ["diana(rate=0.1,)", "Diana(0.1)"],
    "efdiana(rate=0.1)": ["EF-DIANA", "ef_diana(rate=10%)"],
}


def pairs(table: dict[str, list[str]]) -> list[tuple[str, str]]:
    return [
        (typed, canonical)
        for canonical, spellings in table.items()
        for typed in [canonical, *spellings]
    ]


def test_compressor_spellings_are_normalized() -> None:
    for typed, canonical in pairs(COMPRESSORS):
        assert str(fll.parse(typed)) == canonical
        assert str(fll.ModelCodec(typed)) == canonical


def test_rule_and_schedule_spellings_are_normalized() -> None:
    for typed, canonical in pairs(COMPRESSORS | RULES):
        scheduled = fll.parse_scheduled(typed)
        assert str(scheduled) == canonical
        assert fll.parse_scheduled(canonical) == scheduled


def test_feedback_spellings_are_normalized() -> None:
    for typed, canonical in pairs(FEEDBACKS):
        assert str(named(typed)) == canonical


#: The tokens that the parser of the first release accepts.
RELEASED = re.compile(
    r"(?:\s*(?:[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?|[A-Za-z_]\w*|\"[^\"]*\"|>>"
    r"|[(),=]))+",
    re.ASCII,
)


def test_canonical_specs_use_only_syntax_of_the_first_release() -> None:
    for typed, canonical in pairs(COMPRESSORS | RULES):
        for rule in fll.parse_scheduled(typed).at(1).split("; "):
            pattern, colon, compressor = rule.rpartition(": ")
            assert RELEASED.fullmatch(compressor)
            assert bool(colon) == (": " in canonical)
            assert not re.search("[:;\"']", pattern)


def test_non_strings_are_rejected() -> None:
    for value in (5, {"*": "f16()"}, b"f16()"):
        with pytest.raises(
            SpecError, match=r"expected a spec string, found a .*; write"
        ):
            fll.parse_scheduled(value)


def test_feedback_none_means_plain() -> None:
    assert str(named(None)) == "plain"


COMMA = "a comma between digits is ambiguous"


@pytest.mark.parametrize(
    ("text", "position", "reason"),
    [
        ("topk(fraction=0,01)", "character 17 ('01)')", COMMA),
        ("topk(0,01)", "character 8 ('01)')", COMMA),
        ("topk(k=1,000)", "character 10 ('000)')", COMMA),
        ("topk(k=1.000)", "character 8 ('1.000)')", "the point is ambiguous"),
        ("topk(fraction=01)", "character 15 ('01)')", "decimal point may be missing"),
        ("linear(0,5, 0,01, rounds=9)", "character 15 ('01, rounds=9')", COMMA),
        ("topk(1)", "character 6 ('1)')", "fraction=1 or k=1"),
        ("ecsq(0.1)", "character 6 ('0.1)')", "step=0.1 or nmse=0.1"),
        ("topk(k=100kB)", "character 8 ('100kB)')", "is not a size in bytes"),
        ("topk(k=1%)", "character 8 ('1%)')", "it is not an integer"),
        ("tpok(0.1)", "character 1 ('tpok(0.1)')", "did you mean topk?"),
        ("*.bias: f16(); *: topk(k=9", "its end", "expected a comma or )"),
        ("*.bias: f16();\n*: tpok(k=9)", "character 19 ('tpok(k=9)')", "mean topk?"),
        ("topk(fraction=0.01): *", "character 22 ('*')", "expected a compressor"),
        ("topk(fraction=0.01, 5)", "character 21 ('5)')", "before named ones"),
    ],
)
def test_errors_report_their_position(text: str, position: str, reason: str) -> None:
    with pytest.raises(SpecError) as caught:
        fll.parse_scheduled(text)
    assert position in str(caught.value)
    assert reason in str(caught.value)


@pytest.mark.parametrize("number", ["10", "-0.01", "nan", "inf", "0", "150%", "1e999"])
def test_out_of_range_error_states_the_range(number: str) -> None:
    with pytest.raises(SettingError, match=r"expected fraction in \(0, 1\], found"):
        fll.parse(f"topk(fraction={number})")


def test_name_lookup_ignores_case_and_separators() -> None:
    table = ("fashion-mnist", "digits", "max_degree", "resnet18")
    for typed in ("Fashion_MNIST", "fashion mnist", "FashionMNIST"):
        assert names.find(typed, table) == "fashion-mnist"
    assert names.find("fashion", table) is None
    assert names.find_by_prefix("fashion", table) == "fashion-mnist"
    assert names.find("", table) is names.find("-", table) is None
    assert names.find("AB", ("a-b", "a_b")) is None  # ambiguous


def test_numbers_are_parsed_exactly() -> None:
    assert numbers.parse_int("9" * 4000) == int("9" * 4000)
    assert numbers.parse_int("1001.1 kB", of_bytes=True) == 1001100
    assert numbers.parse_float("1.1%") == 0.011
    assert numbers.parse_float("1/3") == 1 / 3
    for text in ("1/0", "1/2/3", "0x10", "1-1", "", "1e9999999999", "9" * 5000):
        with pytest.raises(ValueError, match="write"):
            numbers.parse_float(text)


# --- arbitrary input -----------------------------------------------------------------

PIECES = st.sampled_from(
    [
        *("topk", "natural", "f16", "budget", "linear", "steps", "by_size", "none"),
        *("fraction", "k", "bytes", "method", "*", "*.bias", "a", "[", "]", "{", "}"),
        *("(", ")", ",", ";", ":", "=", ">>", "|", "#", "\n", " ", "'", '"', "“", "»"),
        *("0", "1", "0.1", "1%", "1/2", "1e9", "100 000", "kB", "nan", "-", "\u200b"),
        *("true", "9" * 400, "e", ".", "/", "\0", "\\", "é", "²", "½"),
    ]
)
TEXTS = st.one_of(
    st.lists(PIECES, max_size=40).map("".join),
    st.text(max_size=60),
    st.tuples(
        st.sampled_from([str(c) for c in INSTANCES]), st.integers(0, 99), PIECES
    ).map(lambda t: t[0][: t[1]] + t[2] + t[0][t[1] :]),
)


@settings(max_examples=300)
@given(TEXTS)
def test_any_string_round_trips_or_is_rejected(text: str) -> None:
    for read in (fll.parse_scheduled, named):
        try:
            found = read(text)
        except CompressionError:
            continue
        assert read(str(found)) == found
        assert str(read(str(found))) == str(found)


@pytest.mark.parametrize(
    "piece",
    [
        *("(", "[", "'", '"', "[a", "a,", "a:", ";", "#", "1", "1 ", "1_", "1 000 "),
        *(
            "topk(",
            "a: f16;",
            ">",
            "> ",
            "f16>>",
            "1/",
            "\n",
            "\u200b",
            "1e-",
            "-",
            "'\"",
        ),
        *("steps(", "topk(k=", "a=", "0,", "topk(0.1,", "1.000", "a-"),
    ],
)
@pytest.mark.timeout(60)  # a pattern that backtracks executes no lines, but hangs
def test_repetitive_input_of_maximum_length_takes_linear_work(piece: str) -> None:
    text = (piece * MAX_LENGTH)[:MAX_LENGTH]
    with count_lines() as work:
        for read in (fll.parse_rules, named, numbers.parse_float, numbers.parse_int):
            with suppress(ValueError):
                read(text)
    assert work.lines < 100 * MAX_LENGTH
