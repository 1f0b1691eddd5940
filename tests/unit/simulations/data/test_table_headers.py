"""Tables whose header is missing, repeated, or lacks a cell for R's row names."""

import re

import pytest

from simulations.errors import SimulationError
from tests.support import tables

HEADER = "size,city,label\n"
ROWS = [f"{i * i}.5,{'uv'[i % 2]},{'abc'[i % 3]}\n" for i in range(12)]
BODY = "".join(ROWS)


@pytest.fixture(autouse=True)
def _enter_users_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=["commas", "semicolons", "title", "title and semicolons"])
def read(request):
    """Read a table, perhaps with semicolons and decimal commas, or below a title."""

    def save_and_read(text, source="t.csv"):
        if "title" in request.param:
            text = f"Visits,,\n\n{text}"
        if "semicolons" in request.param:
            text = text.replace(",", ";").replace(".", ",")
        data = tables.read(text, source)
        assert ("1 title skipped" in describe(data)) == ("title" in request.param)
        return data

    return save_and_read


def describe(data):
    return "; ".join(data.notes)


def assert_same_samples(data, text):
    assert data.compute_hash() == tables.read(text).compute_hash()


@pytest.mark.parametrize(
    "body", [BODY, ROWS[0] + BODY, f",u,a\n{BODY}"], ids=["plain", "copy", "gap"]
)
def test_a_numbered_column_means_that_there_is_no_header(body, read):
    data = read(body, "t.csv:v3")
    assert_same_samples(data, HEADER + body)
    assert [column["name"] for column in data.columns] == ["V1", "V2"]
    assert re.search(r"labels in 'V3', .*, no header", describe(data))
    assert not data.warnings


def test_a_first_sample_with_an_empty_last_cell_is_no_title(read):
    body = "a,0.5,\n" + "a,1.5,2.5\nb,2.5,3.5\n" * 3
    assert_same_samples(read(body, "t.csv:V1"), f"y,p,q\n{body}")


def test_a_title_with_fewer_cells_is_no_sample():
    data = tables.read(f"Exported,May 3\n{BODY}", "t.csv:V3")
    assert_same_samples(data, HEADER + BODY)


def test_decimal_commas_in_every_cell_are_no_separators(read):
    body = "0.5,1.5,1.0\n2.5,3.5,2.0\n" * 3
    assert_same_samples(read(body, "t.csv:V3"), f"p,q,y\n{body}")


def test_a_header_may_have_numbered_names(read):
    data = read(f"V1,V2,V3\n{BODY}", "t.csv:V3")
    assert_same_samples(data, HEADER + BODY)
    assert not data.warnings


def test_the_error_lists_columns_with_few_values_and_chooses_none(read):
    body = "".join(
        f"{i * i}.5{f',{i % 2}' * 8},{'abcd'[i % 4]},{i}\n" for i in range(12)
    )
    with pytest.raises(SimulationError, match="header seems to be missing") as caught:
        read(body)
    listed = re.findall(r"(V\d+) \(", str(caught.value))
    assert listed == ["V2", "V3", "V4", "V8", "V9", "V10"]
    assert "V10 ('b', 'c', 'd', ...)" in str(caught.value)
    assert str(caught.value).endswith("--dataset t.csv:VN.")


@pytest.mark.parametrize(
    ("text", "source"),
    [
        pytest.param(f"size,city,kind\n{BODY}" * 2, "t.csv", id="repeated header"),
        pytest.param("0,1,2\n" + "5,7,1\n6,8,2\n" * 3, "t.csv", id="counts up"),
        pytest.param(BODY, "t.csv:V4", id="no such column"),
        pytest.param(HEADER + BODY, "t.csv:size", id="too many classes"),
        pytest.param(f"{HEADER}{BODY}1,u,\n", "t.csv", id="empty label"),
        pytest.param(HEADER + ROWS[0] * 4, "t.csv", id="one class"),
    ],
)
def test_any_other_error_on_the_labels_mentions_the_numbered_names(text, source, read):
    with pytest.raises(SimulationError, match="columns are V1, V2 and so on"):
        read(text, source)


def test_a_sample_that_is_named_as_the_header_gets_a_warning(read):
    data = read(BODY, "t.csv:a")
    assert_same_samples(data, HEADER + "".join(ROWS[1:]))
    (warning,) = data.warnings
    assert warning.endswith("keep that row with --dataset t.csv:V3.")


def test_a_header_that_is_read_as_a_sample_gets_a_warning(read):
    advice = "if that row is a header, use --dataset t.csv:label."
    data = read(HEADER + BODY, "t.csv:V3")
    assert len(data.train_y) + len(data.test_y) == 13
    assert data.warnings[0].endswith(advice)
    with pytest.raises(SimulationError, match=f"found none.*{advice}"):
        read("size,label\n" + re.sub(",[uv]", "", BODY), "t.csv:V2")


@pytest.mark.parametrize("start", ["", "\ufeff"], ids=["plain", "mark"])
@pytest.mark.parametrize("quote", ["", '"'], ids=["plain", "quoted"])
def test_repeated_headers_are_skipped_and_counted(start, quote, read):
    header = re.sub(r"(\w+)", rf"{quote}\1{quote}", HEADER)
    data = read(start.join(header + "".join(ROWS[i : i + 4]) for i in (0, 4, 8)))
    assert_same_samples(data, HEADER + BODY)
    assert "2 repeated headers skipped" in describe(data)
    assert not data.warnings


@pytest.mark.parametrize("cell", ["size", "city", "label"])
@pytest.mark.parametrize("padded", [" {}", "{} "])
def test_blanks_around_any_cell_do_not_hide_a_repeated_header(cell, padded):
    header = HEADER.replace(cell, padded.format(cell))
    for first in HEADER, header:
        data = tables.read(first + BODY + header + BODY)
        assert_same_samples(data, HEADER + BODY * 2)


def test_joined_files_may_each_have_the_title():
    data = tables.read(f"Visits\n{HEADER}{BODY}" * 2)
    assert_same_samples(data, HEADER + BODY * 2)
    assert "2 titles skipped, 1 repeated header skipped" in describe(data)


def add_row_names(rows):
    return "".join(f'"r{number}",{row}' for number, row in enumerate(rows))


def test_the_row_names_of_r_are_left_out_with_a_warning(read):
    data = read(HEADER + add_row_names(ROWS))
    assert_same_samples(data, HEADER + BODY)
    (warning,) = data.warnings
    assert re.match(r"Column 1 is left out: .*'r0', are taken for row names", warning)


def test_the_header_above_row_names_is_no_title(read):
    with pytest.raises(SimulationError, match=r"'size', 'city', 'kind'\. "):
        read("size,city,kind\n" + add_row_names(ROWS))


def test_a_title_with_one_cell_fewer_than_the_header_remains_a_title():
    assert_same_samples(tables.read(f"Exported,May 3\n{HEADER}{BODY}"), HEADER + BODY)


@pytest.mark.parametrize("last", ["r0,1.5,u,a", "new,1.5,u,", "1.5,u,a"])
@pytest.mark.parametrize("num_copies", [1, 20])
def test_one_odd_row_rules_out_row_names(last, num_copies):
    with pytest.raises(SimulationError, match="3 cells on line 2, as in the header"):
        tables.read(HEADER + add_row_names(ROWS * num_copies) + last)


def add_first_column(numbers):
    return "".join(f"{x},{row}" for x, row in zip(numbers, ROWS, strict=True))


def test_distinct_integers_without_a_header_stay_a_feature_with_a_warning():
    body = add_first_column(range(840, 3000, 180))
    data = tables.read(body, "t.csv:V4")
    assert_same_samples(data, f"weight,{HEADER}{body}")
    (warning,) = data.warnings
    assert re.search(r"'V1' is used .* '840', look like IDs.* delete that", warning)
    assert not tables.read(f"weight,{HEADER}{body}").warnings


@pytest.mark.parametrize(
    "numbers", [[7, *range(7, 84, 7)], [7.5, *range(14, 91, 7)], range(12)]
)
def test_other_first_columns_are_not_called_features_that_look_like_ids(numbers):
    data = tables.read(add_first_column(numbers), "t.csv:V4")
    assert "is used as a feature" not in " ".join(data.warnings)


@pytest.mark.parametrize("row", ["1.5,,u,a", ",1.5,u,a", "1.5, ,,u,a,", "1.5,,,a"])
@pytest.mark.parametrize(
    ("header", "source", "separator"), [(HEADER, "t.csv", ";"), ("", "t.csv:V3", "\t")]
)
def test_repeated_separators_are_named(row, header, source, separator):
    text = f"{header}{BODY}{row}\n".replace(",", separator)
    with pytest.raises(SimulationError, match="remove the repeated separators") as info:
        tables.read(text, source)
    assert f"expected 3 cells on line {len(text.splitlines())}," in str(info.value)
    assert repr(separator) in str(info.value)


def test_a_row_with_too_many_values_is_not_blamed_on_separators():
    with pytest.raises(SimulationError, match="put quotation marks around"):
        tables.read(f"{HEADER}{BODY}1,5,,u,a\n")
