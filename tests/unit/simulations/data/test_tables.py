"""A CSV file is read by the manual's rules, in the forms in which people save it."""

import ntpath
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch

from simulations.config import Settings
from simulations.data import hash_dataset, load_dataset
from simulations.data.custom import Role, load_custom_dataset, share_datasets
from simulations.errors import SimulationError
from simulations.settings import sources
from simulations.storage.results import RunFolder
from simulations.storage.user_files import hash_user_files
from tests.support.tables import read

PLAIN = "size,city,label\n" + "1.5,Zürich,a\n2.5,Oslo,b\n,Oslo,a\n" * 4
FLAGS = "--model mlp --engine loopback --num-clients 2 --uplink none --name a"


@pytest.fixture(autouse=True)
def _enter_users_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))


def format_table(num_rows=20, **columns):
    """Return a table whose columns repeat the given cells, with two classes."""
    columns = {"x": [0.5, 1.5], "label": ["a", "b"]} | columns
    cells = {name: np.resize(np.array(x, str), num_rows) for name, x in columns.items()}
    return pd.DataFrame(cells).to_csv(index=False)


def read_numbers(cells, **others):
    """Return the numbers of the first column, without the standardization."""
    data = read(format_table(x=cells, **others))
    x, column = torch.cat([data.train_x, data.test_x])[:, 0], data.columns[0]
    assert column["name"] == "x"
    return (x.unique().double() * column["std"] + column["mean"]).tolist()


@pytest.mark.parametrize(
    "content",
    [
        *(PLAIN.encode(name) for name in ("utf-8-sig", "utf-16", "cp1252")),
        b"\xfe\xff" + PLAIN.encode("utf-16-be"),
        *(PLAIN.replace(",", separator) for separator in (";", "\t", "|", " , ")),
        *(PLAIN.replace("\n", end) for end in ("\r\n", "\r", ",\n", "\n\n", "\n, ,\n")),
        PLAIN.rstrip(),
        PLAIN.replace(",", ";").replace(".", ","),
        "Visits, 2024\nBern, May\n" + PLAIN.replace(",", ";").replace(".", ","),
        *(title + PLAIN for title in ("Visits\n\n", "Visits,,\n", "Exported,May 3\n")),
        "sep=;\n" + PLAIN.replace(",", ";"),
        re.sub(r"([^,\n]+)", r' "\1" ', PLAIN),
        re.sub(r"(?m)^(?=.)", ",", PLAIN),
        PLAIN.replace("label", " LABEL,notes"),
        PLAIN.replace("\n,Oslo,a", "\n,OSLO\xa0,a"),
        PLAIN + "\ufeff\n",
    ],
    ids=lambda content: repr(content[:24]),
)
def test_the_form_of_the_file_does_not_matter(content):
    data, plain = read(content), read(PLAIN)
    assert data.compute_hash() == plain.compute_hash()
    assert (data.columns, data.warnings) == (plain.columns, ())
    assert data.columns[1] == {"name": "city", "categories": ["Oslo", "Zürich"]}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("cell", ["€", "12 €", "°", "ÄÖÜ", "é charset=windows-1252"])
def test_symbols_do_not_change_the_encoding(cell, encoding):
    data = read(("label,x\n" + f"{cell},1\n{cell},2\nb,3\n" * 9).encode(encoding))
    assert set(data.classes.names) == {cell, "b"}


@pytest.mark.parametrize(
    ("encoding", "towns"),
    [
        ("cp1250", ["Šťáhlavy", "Šáhlavy", "Plzeň"]),
        ("cp932", ["東京", "サッポロ", "横浜"]),
        ("cp850", ["München", "Köln", "Münden"]),
        ("mac_roman", ["Genève", "Besançon", "Orléans"]),
    ],
)
def test_another_code_page_is_read_and_the_assumed_one_is_named(encoding, towns):
    text = format_table(30, town=towns)
    data, plain = read(text.encode(encoding)), read(text)
    assert data.sample_shape == plain.sample_shape == (4,)
    assert torch.equal(data.train_x[:, 0], plain.train_x[:, 0])
    assert torch.equal(data.train_y, plain.train_y)
    assert "encoding assumed to be cp1252" in " ".join(data.notes)
    assert "encoding" not in " ".join(plain.notes + read(format_table()).notes)


def test_a_row_may_omit_its_last_empty_cells():
    data = read("y,a,b\n" + "u,1,2\nv,3\n" * 5)
    assert [column["mean"] for column in data.columns] == [2, 2]


def test_the_split_is_that_of_an_npz_file_and_gives_the_statistics():
    x, y = np.random.default_rng(0).normal(5, 3, 2400), np.arange(2400) % 12
    np.savez("a.npz", x=x, y=y)
    raw = load_dataset(sources.make_absolute("a.npz"))
    data = read(format_table(2400, x=x, label=y))
    mean, std = raw.train_x.mean(), raw.train_x.std(correction=0)
    assert data.columns == (
        {"name": "x", "mean": pytest.approx(mean), "std": pytest.approx(std)},
    )
    torch.testing.assert_close(data.train_x, (raw.train_x - mean) / std)
    torch.testing.assert_close(data.test_x, (raw.test_x - mean) / std)
    assert torch.equal(data.test_y, raw.test_y)


@pytest.mark.parametrize(
    "cell",
    [
        " ",
        "?",
        "-",
        "NA",
        "n/a",
        "NaN",
        "null",
        "None",
        "inf",
        "-inf",
        "+Infinity",
        "#DIV/0!",
        "#N/A",
    ],
)
def test_a_missing_number_gets_the_mean(cell):
    data = read(format_table(x=[cell, 1, 2, 7]))
    assert data.compute_hash() == read(format_table(x=["", 1, 2, 7])).compute_hash()
    assert (torch.cat([data.train_x, data.test_x]) == 0).sum() == 5


def test_gaps_keep_their_rows_in_a_long_table():
    data = read(format_table(3000, x=["?", 1, "", 3], label=list("abac")))
    assert data.train_x.sign()[:, 0].tolist() == [[0, -1, 1][y] for y in data.train_y]


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        (["36,6", "37"], [36.6, 37]),
        (["1,234", "5"], [5, 1234]),
        (["1.234", "5"], [1.234, 5]),
        (["0,125", "1,250"], [0.125, 1.25]),
        (["1,234.5", "1'300", "1,23,456"], [1234.5, 1300, 123456]),
        (["1.234,5", "1\u202f300,5", "1,5E+03"], [1234.5, 1300.5, 1500]),
        (["-$5", "$-4", "($3.50)", "$ 1,000", "7"], [-5, -4, -3.5, 7, 1000]),
        (["\u22122,5 €", "3 €"], [-2.5, 3]),
        (["72 kg", "80KG"], [72, 80]),
        (["21.5 kg/m2", "30 kg/m2"], [21.5, 30]),
        (["5%", ".5 %"], [0.5, 5]),
        (["0.1"], [0.1]),
        (["\uff0d\uff12", "\uff17\uff0e\uff15"], [-2, 7.5]),  # in full width
    ],
)
def test_a_notation_is_read(cells, expected):
    assert read_numbers(cells) == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize(
    ("cells", "other", "expected"),
    [("1,234", "0,5", 1.234), ("1.234", "0,5", 1234), ("1,234", "0.5", 1234)],
)
def test_the_other_columns_decide_on_the_decimal_mark(cells, other, expected):
    assert read_numbers([cells], other=[other]) == [expected]


@pytest.mark.parametrize(
    "cells",
    [
        ["", "None", "mild"],
        ["0", "1", "3+"],
        ["2k", "500"],
        ["1 kg", "2 lb"],
        ["$1", "€1"],
        ["2024_01", "2024_02"],
        ["C1", "C2"],
    ],
)
def test_each_category_gets_a_feature(cells):
    data = read(format_table(x=cells, label=[f"is {cell}" for cell in cells]))
    assert data.columns == ({"name": "x", "categories": cells},)
    assert torch.equal(data.train_x, torch.eye(len(cells))[data.train_y])


WORDS = [a + b for a in "abcdefghijk" for b in "abcdefghijk"]


@pytest.mark.parametrize(
    ("name", "cells", "reason"),
    [
        ("case", np.random.default_rng(0).permutation(300), "look like IDs"),
        ("case", [x for x in range(400) if x % 10], "such as '1', look like IDs"),
        *((x, range(7, 3000, 7), "IDs") for x in ("ID", "user_id", "CaseId", "index")),
        *(
            (name, range(7, 3000, 7), "IDs")
            for name in ("EmployeeNumber", "orderNo", "VINNumber", "IdUser", "userID")
        ),
        ("case", [f"C-{i}" for i in range(300)], "'C-0' is not a number.* 300 values"),
        ("case", WORDS[:101], "'aa' .* 101 values"),
        ("case", [*range(21), "negative"], "'negative' .* 21 values with digits"),
        ("case", [*(f"{i},5" for i in range(30)), "3 kg"], "'3 kg'"),
        ("case", ["NA", "?"], "only gaps, such as 'NA'"),
        ("case", [1, 1e200], r"'1e\+200' is too large"),
    ],
)
def test_a_column_is_left_out_with_a_warning(name, cells, reason):
    data = read(format_table(300, **{name: cells}))
    (warning,) = data.warnings
    assert re.match(f"Column '{name}' is left out: .*{reason}", warning)
    assert data.sample_shape == (1,)


@pytest.mark.parametrize(
    ("name", "cells", "width"),
    [
        *((x, range(7, 3000, 7), 1) for x in ("paid", "PAID", "NumberSold", "IdleMs")),
        ("site_id", range(299), 1),
        ("case", WORDS[:100], 100),
        ("case", [*range(20), *["negative"] * 3], 21),
        ("case", [0, 1, 2] * 3 + ["3+"], 4),
        ("case", ["", "NA"] * 20 + ["yes"], 3),
    ],
)
def test_a_column_within_the_limits_is_used(name, cells, width):
    data = read(format_table(300, **{name: cells}))
    assert (data.sample_shape, data.warnings) == ((1 + width,), ())


@pytest.mark.parametrize(
    ("usual", "others"),
    [
        (range(1, 11), ["about 5"]),
        (["1.5", "2.5", "", "NA"], ["3+", "many"]),
        (["70 kg", "80 kg"], ["12 st"]),
    ],
)
def test_a_few_cells_that_turn_numbers_into_categories_are_named(usual, others):
    data = read(format_table(300, score=[*usual] * 10 + others))
    (warning,) = data.warnings
    assert warning.startswith("Column 'score' is read as")
    assert f"it also has {', '.join(map(repr, others))};" in warning
    assert data.sample_shape == (1 + len(usual) + len(others),)


def test_categories_need_fewer_values_than_half_the_rows():
    assert "10 values in 20 rows" in read(format_table(z=WORDS[:10])).warnings[0]
    assert not read(format_table(z=WORDS[:9])).warnings


def test_columns_without_a_name_of_their_own_are_named_as_by_pandas():
    data = read(",a,a,,y\n" + "".join(f"{i * i},1,2,3,{i % 2}\n" for i in range(8)))
    names = pd.read_csv("t.csv").columns[1:-1].tolist()
    assert [column["name"] for column in data.columns] == names
    assert data.warnings[0].startswith("Column 1 is left out")


@pytest.mark.parametrize(
    ("cells", "names"),
    [
        (["None", "NA", "none", "nan"], ("NA", "None", "nan")),
        (["1", "1.0", "1,0", "10", "2.000000e+00", "-0.0"], ("0", "1", "2", "10")),
        (["01", "1", "1.50", "1.5"], ("01", "1", "1.5")),
        (["é", "e\u0301", "it's", "it\u2019s"], ("it's", "é")),
    ],
)
def test_labels_are_text(cells, names):
    assert read(format_table(label=cells)).classes.names == names


def test_labels_that_differ_in_case_get_a_warning():
    data = read(format_table(label=["hid", "hId", "1.0", "1", "a  b", "a b"]))
    assert data.classes.names == ("1", "a  b", "hid")
    (warning,) = data.warnings
    assert warning.startswith("The label 'hId' counts as the class 'hid', since case")
    assert "in all" not in warning


def test_a_row_of_totals_gets_a_warning():
    (warning,) = read("y,a\n" + "u,1\nv,2\n" * 3 + "Total,9\n").warnings
    assert warning.startswith("The class 'Total' has only one row, on line 8;")


@pytest.mark.parametrize("name", ["Has churned", "a:b", "mg/dl", "task.py"])
def test_the_named_column_has_the_labels(name):
    data = read(format_table(**{name: list("uvw")}), f"T.TSV:{name.upper()}")
    assert data.classes.names == ("u", "v", "w")
    assert [column["name"] for column in data.columns] == ["x", "label"]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("", "found no cells"),
        ("\n,,\n", "found no cells"),
        ("a,label\n", "only the header"),
        ("a label\n1 2\n", "one column, 'a label'"),
        (b"PK\x03\x04\x00\x00", "workbook"),
        (b"PK\x03\x04\x14\x00\x81\x8d", "workbook"),
        (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1\x00\x00", "workbook"),
        ("a,b\n1,y\n2,n\n", r"none among .*: 'a', 'b'\. .*--dataset t\.csv:b\.$"),
        (format_table(Class=[1, 2]), r"found 2 among .*t\.csv:Class"),
        (format_table(Label=[1, 2]), "Rename one"),
        ('Title\n\na,y\n"two\nlines",u\n\n2,\n', "'y' on line 7"),
        (format_table(label=range(11)), "11 different values in 20 rows"),
        (format_table(label=["a", "A"]), "two classes"),
        (format_table(x=range(20)), "found none. Column 'x' is left out"),
        (PLAIN + "1,5,Oslo,a\n", "3 cells on line 14, as in the header, found 4"),
        (PLAIN + '1,Oslo,"a\n2,Oslo,b\n', "line 14 is never closed"),
        (PLAIN + '1,Oslo,"a\n' + PLAIN * 1000, "row on line 14"),
    ],
    ids=lambda value: repr(value[:24]),
)
def test_an_unusable_table_is_refused_with_the_cause(content, cause):
    with pytest.raises(SimulationError, match=cause):
        read(content)


@pytest.mark.parametrize(
    ("available", "cause"), [(2 * 400 * 101 * 4 - 2, "400 samples"), (99, "the file")]
)
def test_a_table_may_take_half_of_the_free_ram(available, cause, monkeypatch):
    memory = SimpleNamespace(available=available)
    monkeypatch.setattr("psutil.virtual_memory", lambda: memory)
    content = format_table(400, z=WORDS[:100])
    with pytest.raises(SimulationError, match=f"{cause} .*half of the free RAM"):
        read(content)
    memory.available = 2 * 400 * 101 * 4
    assert read(content).sample_shape == (101,)


def test_a_lack_of_ram_within_the_limit_is_explained(monkeypatch):
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=5e9))
    monkeypatch.setattr(pd, "factorize", lambda _: np.empty(2**60, np.uint8))
    with pytest.raises(SimulationError, match=r"takes 1.48e-07 GB, .* free RAM, 5 GB"):
        read(PLAIN)


@pytest.mark.parametrize("source", ["t.txt", "t.DATA:label"])
def test_an_existing_text_file_is_a_table(source):
    Path(source.partition(":")[0]).write_text(PLAIN, "utf-8")
    data = load_dataset(sources.make_absolute(source))
    assert data.compute_hash() == read(PLAIN).compute_hash()


@pytest.mark.parametrize("source", ["a.csv.gz:kind", "./a.xlsx:kind", "iris:V5"])
def test_another_file_gets_the_list_of_formats(source):
    Path(source.partition(":")[0]).touch()
    with pytest.raises(SimulationError, match=r"expected a table \(\.csv, .* an NPZ"):
        load_dataset(source)


@pytest.mark.parametrize("source", ["package.data:load", "module:Loaders.txt"])
def test_a_module_is_no_text_file(source):
    assert not sources.is_table(source)
    assert sources.split_source(source) == tuple(source.split(":"))


def test_the_local_partition_refuses_a_table(tmp_path):
    source = str(tmp_path / "t.csv")
    with pytest.raises(SimulationError, match=r"each site .* loading function"):
        Settings(dataset=source, partition="local")
    with pytest.raises(SimulationError, match=r"each site .* loading function"):
        load_custom_dataset(source, Role.SITE)  # as a node config may name it


def test_other_processes_get_the_columns_and_warnings(tmp_path):
    data, source = read(format_table(id=range(20), z="u")), str(tmp_path / "t.csv")
    with share_datasets([source]):
        Path("t.csv").unlink()
        load_custom_dataset.cache_clear()
        shared = load_custom_dataset(source)
    assert (shared.columns, shared.warnings) == (data.columns, data.warnings)


@pytest.mark.parametrize(
    ("source", "parts"),
    [
        (r"C:\data\t.csv", (r"C:\data\t.csv", "")),
        (r"C:\data\t.CSV:Churn", (r"C:\data\t.CSV", "Churn")),
        ("/12:30/t.tsv:Unnamed: 0", ("/12:30/t.tsv", "Unnamed: 0")),
        ("/a.csv/task.csv.py:load", ("/a.csv/task.csv.py", "load")),
        ("task.py:Loaders.csv", ("task.py", "Loaders.csv")),
        (r"C:\a.csv\t.npz", (r"C:\a.csv\t.npz", "")),
    ],
)
def test_a_source_is_split_at_the_right_colon(source, parts):
    assert sources.split_source(source) == parts


def test_a_windows_path_keeps_its_column(monkeypatch):
    monkeypatch.setattr(sources, "os", SimpleNamespace(path=ntpath))
    assert sources.make_absolute("C:/a/../t.csv:mg/dl") == r"C:\t.csv:mg/dl"
    assert sources.strip_folders(r"C:\a\t.csv:mg/dl") == "t.csv:mg/dl"


def test_a_module_called_csv_is_no_table():
    Path("own_loaders").mkdir()
    code = "def load(): return [[([0.5], 0), ([1.5], 1)]] * 2"
    Path("own_loaders/csv.py").write_text(code)
    source = sources.make_absolute("own_loaders.csv:load")
    assert load_dataset(source).train_x.tolist() == [[0.5], [1.5]]


def test_a_table_is_not_hashed_as_code(tmp_path):
    read(PLAIN)
    assert hash_user_files({"dataset": f"{tmp_path / 't.csv'}:label"}) == {}


def test_the_command_says_how_it_has_read_a_table_and_resumes_only_with_it(simulate):
    table = format_table(100, id=range(100), z=list("uvw"), Churn=["No", "Yes"])
    Path("t.csv").write_text(table)
    output = simulate(f"--dataset t.csv:churn {FLAGS} --num-rounds 1")
    assert "80 training and 20 test samples of shape (6,) in 2 classes ('No'," in output
    assert "100 rows with labels in 'Churn', 1 numeric and 2 categorical" in output
    assert output.count("Warning: Column 'id' is left out") == 1
    simulate("--name a --resume --num-rounds 2")
    folder = RunFolder(Path("runs/a"))
    assert folder.read_rounds()[-1]["round"] == 2
    assert folder.read("config.json")["task"]["columns"] == [
        {"name": "x", "mean": 1, "std": 0.5},
        {"name": "label", "categories": ["a", "b"]},
        {"name": "z", "categories": ["u", "v", "w"]},
    ]
    Path("t.csv").write_text(table.replace("0.5", "0.7", 1))
    for cached in load_custom_dataset, hash_dataset:
        cached.cache_clear()
    assert "different data" in simulate("--name a --resume --num-rounds 3", 1)
