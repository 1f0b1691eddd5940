"""Tests for the reports on compressors and models, and for their command line."""

import io
import itertools
import math
import os
import pickle
import subprocess
import sys
import time
from argparse import Namespace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank import __main__ as command
from fl_lowrank.compressors import COMPRESSORS
from fl_lowrank.defaults import DEFAULT_UPLINK
from fl_lowrank.errors import InputError, SpecError
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.model.exact_arrays import encode_exact
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.research import bounds
from fl_lowrank.tools import command_tables
from fl_lowrank.tools.report import (
    DEFAULT,
    EXAMPLES,
    Row,
    catalogue,
    describe,
    examples,
    largest,
    measure,
    method_table,
    model_report,
    progress,
    rate_table,
    read_model,
    read_tensors,
    table,
    transfer_table,
    transfers,
)
from fl_lowrank.wire.payloads import TensorLayout


@pytest.fixture(autouse=True)
def _columns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fix the terminal width, so that the output does not depend on the environment."""
    monkeypatch.setenv("COLUMNS", "80")


def network() -> dict[str, Tensor]:
    rng = fll.rng.stream(40)
    return {
        "conv.weight": rng.child("a").normal(8, 3, 3, 3),
        "conv.bias": rng.child("b").normal(8),
        "norm.weight": rng.child("c").normal(8).to(torch.float16),
        "norm.running_mean": rng.child("d").normal(8),
        "norm.num_batches_tracked": torch.tensor(7),
        "fc.weight": rng.child("e").normal(60, 72),
    }


# --- the catalogue -------------------------------------------------------------------


def test_every_compressor_has_an_example() -> None:
    for name in COMPRESSORS:
        for text in examples(name):
            assert str(fll.parse(text)).startswith(f"{name}("), text


def test_catalogue_lists_only_registered_compressors_without_duplicates() -> None:
    assert set(EXAMPLES) <= set(COMPRESSORS)
    one, every = catalogue(), catalogue(every_rate=True)
    assert len(one) == len(set(one)) >= len(COMPRESSORS) + 2
    assert set(one) < set(every)
    assert len(every) == len(set(every))


# --- one compressor on one tensor ----------------------------------------------------


def test_measure_reports_size_error_and_times() -> None:
    x = fll.rng.stream(41).normal(50, 40)
    row = measure("topk(k=100) >> f16()", x, repeats=2)
    compressor = fll.parse("topk(k=100) >> f16()")
    payload, _ = compressor.encode(x, {}, fll.rng.stream(0, "report"))
    y = fll.decode(payload)
    assert row.size_bytes == len(fll.pack(payload))
    assert row.bits_per_entry == 8 * len(fll.pack(payload)) / 2000
    expected = float((y - x).square().sum() / x.square().sum())
    assert row.nmse == pytest.approx(expected, rel=1e-5)
    assert row.efficiency == pytest.approx(
        row.bits_per_entry / (0.5 * math.log2(1 / row.nmse))
    )
    assert row.guarantee == compressor.guarantee((50, 40))
    assert row.encode_ms > 0 < row.decode_ms


def test_efficiency_is_nan_where_undefined() -> None:
    x = fll.rng.stream(41).normal(100)
    assert math.isnan(measure("identity()", x).efficiency)
    assert math.isnan(measure("randk(k=1)", x).efficiency)
    assert measure("topk(k=1)", torch.zeros(9)).nmse == 0.0
    empty = measure("natural()", torch.zeros(0))
    assert math.isnan(empty.bits_per_entry)


def test_nmse_is_scale_invariant() -> None:
    x = fll.rng.stream(41).normal(100).double()
    plain = measure("sparse_dithering()", x).nmse
    for factor in (1e-300, 1e300):
        scaled = measure("sparse_dithering()", x * factor)
        assert scaled.nmse == pytest.approx(plain, rel=1e-6)


def test_rejected_input_becomes_a_table_row() -> None:
    """The other compressors are still shown."""
    row = measure("natural()", torch.tensor([math.nan]))
    assert row.size_bytes is None
    assert "natural" in row.refusal
    assert math.isnan(row.bits_per_entry)
    good = measure("identity()", torch.ones(3))
    for text in (method_table([row, good]), rate_table([row, good])):
        assert "NaN" in text
        assert "identity()" in text
    with pytest.raises(SpecError, match="unknown compressor 'nothing'"):
        measure("nothing()", torch.ones(3))


def test_guarantees_are_described_in_words() -> None:
    assert describe(fll.Exact()) == "exact"
    assert describe(fll.Unbiased(1.25)) == "unbiased, zeta = 1.25"
    assert describe(fll.Contractive(0.01)) == "contractive, delta = 0.01"
    assert describe(fll.Contractive(1 - 2e-7)) == "contractive, 1 - delta = 2e-07"
    assert describe(fll.NoGuarantee("why not")) == "none: why not"


def test_tables_are_aligned() -> None:
    text = table(("name", "n"), [("a", "1"), ("word " * 30, "1,000")])
    lines = text.split("\n")
    assert len({len(line) for line in lines}) == 1
    assert lines[0].endswith("    n")
    assert lines[2].startswith("a  ")
    assert lines[3].endswith(" ...  1,000")
    assert len(lines[0]) < 75


@pytest.mark.parametrize("width", [80, 100, 200])
def test_tables_fit_the_terminal(width: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    x = fll.rng.stream(43).normal(64, 2048)
    texts = [
        *catalogue()[:8],
        "md_greedy(fraction=0.1)",
        catalogue()[-8],
        "svd(rank=99)",
    ]
    rows = [measure(text, x) for text in texts]
    model = {"layer4.0.downsample.0.convolution.weight": x, **network()}
    methods, rates = method_table(rows), rate_table(rows)
    for text in (methods, rates, str(model_report(model, "topk(fraction=0.1)"))):
        assert max(map(len, text.split("\n"))) <= width
    for text in texts:  # never truncated, so that they can be copied
        assert f"\n{text}" in methods
        assert f"\n{text}" in rates
    assert "all large entries may be" in " ".join(methods.split())
    assert (max(map(len, methods.split("\n"))) > 80) == (width > 80)


def test_words_are_wrapped_in_their_column() -> None:
    rows = [
        ("topk(k=9)", "one two three", "1"),
        ("  topk(fraction=0.5)", "four", "23"),
        ("natural()", "so it is with\nthese words alone"),
        ("a title that fills the whole line",),
    ]
    text = table(("method", "words", "x"), rows, left=(0, 1), width=30)
    assert (
        f"\n{text}"
        == """
method        words          x
------------  ------------  --
topk(k=9)     one two        1
              three
  topk(fraction=0.5)
              four          23
natural()     so it is with
              these words
              alone
a title that fills the whole
line"""
    )


def test_rates_are_sorted_by_bytes() -> None:
    rows = [
        Row("a", fll.Exact(), 10, 300, 0.0, 1.0, 1.0),
        Row("b", None, 10, refusal="does not fit"),
        Row("c", fll.Exact(), 10, 20, 0.25, 1.0, 2.0),
    ]
    lines = rate_table(rows).split("\n")
    assert [line[0] for line in lines[2:]] == ["c", "a", "b"]
    assert lines[2].split() == ["c", "20", "16.0000", "0.25", "1.0", "2.0", "16.000"]
    assert lines[4].split() == ["b", "does", "not", "fit"]


# --- whole models --------------------------------------------------------------------


@pytest.mark.parametrize(
    "spec",
    ["topk(fraction=0.1) >> natural()", "*bias: f16(); *weight: svd(rank=2)"],
)
def test_model_report_total_equals_the_message_sizes(spec: str) -> None:
    model = network()
    report = model_report(model, spec)
    exact = {k: model[k] for k in ("norm.running_mean", "norm.num_batches_tracked")}
    lossy = {k: v.float() for k, v in model.items() if k not in exact}
    sent = ModelCodec(spec).encode(lossy, {}, fll.rng.stream(0, "report"))[0]
    rest = ModelCodec("*: identity()").encode(exact, {}, fll.rng.stream(0))[0]
    assert report.total_bytes == len(sent) + len(rest)
    framing = report.total_bytes - sum(row.size_bytes for row in report.rows)
    assert 0 < framing < 40
    names = [name for row in report.rows for name in row.names]
    assert sorted(names) == sorted(model)
    assert report.dense_bytes == sum(t.nbytes for t in model.values())
    for row in report.rows:
        assert row.numel == sum(model[name].numel() for name in row.names)
        assert row.nmse < 1
        assert row.nmse == 0.0 or row.compressor != "identity()"
    assert max(row.nmse for row in report.rows) > 0.3


def test_tensors_of_zeros_have_a_row() -> None:
    # For example, the bias of a newly initialized normalization layer.
    model = {"weight": torch.ones(40, 50), "bias": torch.zeros(50)}
    report = model_report(model, "*: natural()")
    assert [(row.names, row.compressor) for row in report.rows] == [
        (("weight",), "natural()"),
        (("bias",), "all zero"),
    ]
    assert report.total_bytes < sum(row.size_bytes for row in report.rows) + 40


def test_budget_rows_show_the_allocated_bytes() -> None:
    report = model_report(network(), "budget(bytes=1000)", exact=("norm.*",))
    lossy = [row for row in report.rows if row.compressor != "identity()"]
    assert sorted(name for row in lossy for name in row.names) == sorted(
        name for name in network() if not name.startswith("norm.")
    )
    assert 900 < sum(row.size_bytes for row in lossy) < 1000


def test_shapes_are_enough_for_a_report() -> None:
    layout = layout_of(network())
    report = model_report(layout, "natural()")
    assert report == model_report(layout, "natural()")
    assert report != model_report(layout, "natural()", seed=1)
    assert layout["fc.weight"] == TensorLayout((60, 72), torch.float32)
    (row,) = (row for row in report.rows if row.names == ("fc.weight",))
    assert 8 * row.size_bytes / row.numel == pytest.approx(3.54, abs=0.1)


def test_more_arrays_can_be_exact() -> None:
    report = model_report(network(), "topk(k=3)", exact=("fc.*",))
    (row,) = (row for row in report.rows if row.names == ("fc.weight",))
    assert row.compressor == "identity()"
    assert row.size_bytes > row.dense_bytes


def test_statistics_of_other_frameworks_are_exact() -> None:
    model = {"norm/moving_variance": torch.ones(2000), "w": torch.ones(2000)}
    rows = model_report(model, "topk(k=3)").rows
    assert [row.compressor for row in rows] == ["topk(k=3)", "identity()"]


def test_exact_arrays_may_hold_nan_and_any_dtype() -> None:
    exact = {
        "running_var": torch.tensor([1.0, math.nan]),
        "ids": torch.arange(9).to(torch.uint16),
    }
    report = model_report(exact, "topk(k=3)")
    empty = len(ModelCodec("topk(k=3)").encode({}, {}, fll.rng.stream(0))[0])
    assert report.total_bytes == empty + len(encode_exact(exact)[0])


def test_model_report_prints_as_a_table() -> None:
    text = str(model_report(network(), "topk(fraction=0.1)"))
    lines = text.split("\n")
    assert lines[0].split()[:4] == ["tensor", "entries", "raw", "bytes"]
    assert lines[2] == "topk(fraction=0.1):"
    assert any("conv.bias" in line for line in lines)
    assert lines[-1].startswith("total")
    assert f"{sum(t.numel() for t in network().values()):,}" in lines[-1]


@pytest.mark.filterwarnings("ignore:Sparse CSR tensor support is in beta")
@pytest.mark.filterwarnings("ignore:torch.quantize_per_tensor")
def test_complex_sparse_and_quantized_tensors_are_reported_as_dense_floats() -> None:
    x = fll.rng.stream(44).normal(30, 8, 2)
    dense = torch.zeros(50, 4)
    dense[[3, 7]] = 1.5
    steps = (dense * 10).round()
    for model, same in (
        ({"w": torch.view_as_complex(x)}, x),
        ({"w": torch.view_as_complex(x).numpy()}, x),
        ({"w": dense.to_sparse()}, dense),
        ({"w": dense.to_sparse_csr()}, dense),
        ({"w": torch.quantize_per_tensor(steps, 1.0, 0, torch.qint8)}, steps),
    ):
        assert model_report(model, "topk(k=9)") == model_report(
            {"w": same}, "topk(k=9)"
        )
    huge = torch.sparse_coo_tensor(
        [[1], [5]], [1.0], (10**6, 10**6), check_invariants=True
    )
    with pytest.raises(InputError, match=r"tensor 'w': .* sparse .*\(1000000, 1000000"):
        model_report({"w": huge}, "topk(k=9)")


def test_arrays_with_infinities_are_exact() -> None:
    mask = torch.full((12, 12), -math.inf).triu(1)
    slopes = mask + torch.linspace(-3.0, 0.0, 12)
    never = torch.tensor([math.inf, -math.inf])
    flags = torch.tensor([True, False])
    model = {"w": torch.ones(40, 40), "mask": mask, "slopes": slopes}
    report = model_report({**model, "never": never, "flags": flags}, "topk(k=9)")
    exact = {
        name for r in report.rows if r.compressor == "identity()" for name in r.names
    }
    assert exact == {"mask", "slopes", "never", "flags"}
    assert all(row.nmse == 0.0 for row in report.rows if row.names != ("w",))
    model["slopes"][0, 0] = math.nan
    with pytest.raises(InputError, match="tensor 'slopes'"):
        model_report(model, "topk(k=9)")


def test_model_report_accepts_plain_shapes() -> None:
    layout = TensorLayout((64, 32), torch.float32)
    expected = model_report({"w": layout}, "topk(k=9)")
    for shape in ((64, 32), [64, 32], torch.Size((64, 32))):
        assert model_report({"w": shape}, "topk(k=9)") == expected
    pairs = model_report({"w": TensorLayout((64, 16), torch.complex64)}, "topk(k=9)")
    assert pairs.dense_bytes == expected.dense_bytes
    for wrong in ("64,32", (64, 3.5), None):
        with pytest.raises(
            InputError, match=r"tensor 'w': expected an array or a shape"
        ):
            model_report({"w": wrong}, "topk(k=9)")  # type: ignore[dict-item]


def test_a_model_report_names_the_tensor_at_fault() -> None:
    model = network()
    model["fc.weight"][3, 3] = math.inf
    with pytest.raises(InputError, match=r"tensor 'fc\.weight'"):
        model_report(model, "topk(k=3)")
    with pytest.raises(SpecError, match=r"no rule matches 'conv\.weight'"):
        model_report(network(), "*bias: f16()")


# --- files ---------------------------------------------------------------------------


def test_read_tensors_reads_npy_and_torch_files(tmp_path: Path) -> None:
    x = np.random.default_rng(0).standard_normal((5, 4))
    np.save(tmp_path / "plain.npy", x)
    np.save(tmp_path / "other.npy", np.asfortranarray(x.astype(">f4")))
    assert torch.equal(read_tensors(tmp_path / "plain.npy")["plain"], torch.tensor(x))
    (swapped,) = read_tensors(tmp_path / "other.npy").values()
    assert torch.equal(swapped, torch.tensor(x, dtype=torch.float32))
    torch.save(torch.ones(3), tmp_path / "one.pt")
    assert read_tensors(tmp_path / "one.pt")["one"].tolist() == [1, 1, 1]
    state = {"step": 3, "model": network(), "deep": {"a": {"b": torch.ones(2)}}}
    torch.save(state, tmp_path / "state.pth")
    found = read_tensors(str(tmp_path / "state.pth"))
    assert set(found) == {f"model.{name}" for name in network()} | {"deep.a.b"}
    assert largest(found)[0] == "model.fc.weight"
    assert largest(found, "deep.a.b")[1].tolist() == [1, 1]
    parameter = torch.nn.Parameter(torch.ones(2))
    torch.save({"p": parameter}, tmp_path / "parameter.pt")
    assert not read_tensors(tmp_path / "parameter.pt")["p"].requires_grad


def test_read_model_finds_the_model_in_common_checkpoint_formats(
    tmp_path: Path,
) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(6, 5), torch.nn.Linear(5, 2))
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(1, 6)).sum().backward()
    optimizer.step()
    net, state = model.state_dict(), optimizer.state_dict()
    parallel = {f"module.{name}": x for name, x in net.items()}
    compiled = {f"_orig_mod.{name}": x for name, x in parallel.items()}
    arguments = Namespace(lr=0.1, out=Path("runs"), best=np.float64(0.9))
    for content, ignored in (
        (net, {}),
        (parallel, {}),
        (compiled, {}),
        (dict(model.named_parameters()), {}),
        ({"state_dict": net, "optimizer": state, "args": arguments}, {"optimizer": 12}),
        ({"epoch": 3, "model_state_dict": parallel, "best": np.float32(1)}, {}),
        ({"net": net, "ema": net, "seeds": np.arange(3)}, {"ema": 4, "seeds": 1}),
        ({"model": {"state_dict": net, "classes": np.array(["a"])}}, {}),
        (  # Lightning
            {"loops": {}, "state_dict": net, "optimizer_states": [state],
             "hyper_parameters": {"lr": 1}},
            {"optimizer_states": 12},
        ),
    ):  # fmt: skip
        for name in ("a.pt", "a.ckpt", "a.pth.tar", "a"):
            torch.save(content, tmp_path / name)
        found, rest = read_model(tmp_path / name)
        assert rest == ignored
        assert list(found) == list(net)
        assert all(torch.equal(found[key], net[key]) for key in net)
        assert len(read_tensors(tmp_path / "a.ckpt")) == 4 + sum(ignored.values())
    both = {"generator": net, "critic": net, "optimizers": [state, state]}
    torch.save(both, tmp_path / "a.pt")
    found, rest = read_model(tmp_path / "a.pt")
    assert {name.partition(".")[0] for name in found} == {"generator", "critic"}
    assert rest == {"optimizers": 24}
    torch.save(state, tmp_path / "a.pt")
    with pytest.raises(InputError, match=r"expected tensors in .*, found only state"):
        read_model(tmp_path / "a.pt")


def test_read_tensors_reads_npz_files_and_nested_lists(tmp_path: Path) -> None:
    w, b = np.ones((3, 4), ">f8"), np.arange(4)
    np.savez(tmp_path / "named.npz", w=w, b=b, names=np.array(["x"]))
    found = read_tensors(tmp_path / "named.npz")
    assert {name: x.tolist() for name, x in found.items()} == {
        "w": w.tolist(),
        "b": b.tolist(),
    }
    np.savez_compressed(tmp_path / "parameters.npz", w, b)
    assert list(read_tensors(tmp_path / "parameters.npz")) == ["arr_0", "arr_1"]
    torch.save({"w": [torch.ones(2), (torch.ones(3),)], "b": w}, tmp_path / "lists.pt")
    assert {
        name: x.numel() for name, x in read_tensors(tmp_path / "lists.pt").items()
    } == {
        "w.0": 2,
        "w.1.0": 3,
        "b": 12,
    }
    torch.save([torch.ones(2), torch.ones(3)], tmp_path / "list.pt")
    assert list(read_model(tmp_path / "list.pt")[0]) == ["0", "1"]
    endless: list[object] = []
    endless.append(endless)
    torch.save(endless, tmp_path / "endless.pt")
    with pytest.raises(InputError, match="levels deep"):
        read_tensors(tmp_path / "endless.pt")


def test_safetensors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "model.safetensors"
    with monkeypatch.context() as without:
        without.setitem(sys.modules, "safetensors.torch", None)
        with pytest.raises(InputError, match="pip install safetensors"):
            read_tensors(path)
    library = pytest.importorskip("safetensors.torch")
    library.save_file({"fc.weight": torch.ones(2, 3)}, path)
    assert read_tensors(path)["fc.weight"].tolist() == [[1.0] * 3] * 2


def test_pickled_module_is_rejected_with_advice(tmp_path: Path) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(2, 2))
    torch.save(model, tmp_path / "new.pt")
    torch.save({"model": model}, tmp_path / "inside.pt")
    for path in tmp_path.iterdir():
        with pytest.raises(InputError) as caught:
            read_model(path)
        text = str(caught.value)
        assert "a pickled torch.nn.modules.container.Sequential" in text
        assert "torch.save(model.state_dict()" in text
        assert len(text) < 400
        assert "\x1b" not in text


def test_the_old_format_is_read_safely_or_named(tmp_path: Path) -> None:
    path, layer = tmp_path / "old.pt", torch.nn.Linear(2, 2)
    is_refused = torch.__version__ >= "2.16"
    torch.save(layer, path, _use_new_zipfile_serialization=False)
    reason = "PyTorch's old format" if is_refused else "a pickled torch.nn.modules"
    with pytest.raises(InputError, match=reason):
        read_model(path)
    torch.save(layer.state_dict(), path, _use_new_zipfile_serialization=False)
    if is_refused:
        with pytest.raises(InputError, match=r"old format.*If you trust the file"):
            read_model(path)
        torch.save(torch.load(path, weights_only=False), path)
    assert torch.equal(read_tensors(path)["weight"], layer.weight)


class Trap:
    """Creates a directory when it is unpickled."""

    def __init__(self, at: Path) -> None:
        self.at = at

    def __reduce__(self) -> tuple[object, tuple[str]]:
        return os.mkdir, (str(self.at),)


def test_nothing_in_a_file_is_executed(tmp_path: Path) -> None:
    sprung = tmp_path / "sprung"
    torch.save({"x": Trap(sprung)}, tmp_path / "a.pt")
    (tmp_path / "b.pt").write_bytes(pickle.dumps(Trap(sprung)))
    np.save(tmp_path / "c.npy", np.array([Trap(sprung)]), allow_pickle=True)
    (tmp_path / "d.npy").write_bytes(pickle.dumps(Trap(sprung)))
    torch.save(Trap(sprung), tmp_path / "e.pt", _use_new_zipfile_serialization=False)
    for name in ("a.pt", "b.pt", "c.npy", "d.npy", "e.pt"):
        with pytest.raises(InputError, match=r"cannot read .* safely"):
            read_tensors(tmp_path / name)
    assert not sprung.exists()
    np.load(
        tmp_path / "c.npy", allow_pickle=True
    )  # control: unsafe loading triggers it
    assert sprung.exists()


def test_unreadable_files_and_files_without_tensors_are_rejected(
    tmp_path: Path,
) -> None:
    for name in ("empty.npy", "empty.pt"):
        (tmp_path / name).write_bytes(b"")
    (tmp_path / "noise.npy").write_bytes(bytes(range(256)))
    (tmp_path / "noise.pt").write_bytes(bytes(range(256)))
    np.savez(tmp_path / "zip", x=np.ones(3))
    (tmp_path / "zip.npz").rename(tmp_path / "zip.npy")
    np.save(tmp_path / "words.npy", np.array(["a", "b"]))
    huge = b"{'descr': '<f8', 'fortran_order': False, 'shape': (1000000000000,), }"
    head = huge.ljust(117) + b"\n"
    (tmp_path / "huge.npy").write_bytes(b"\x93NUMPY\x01\x00v\x00" + head)
    for path in sorted(tmp_path.iterdir()):
        with pytest.raises(InputError, match=r"cannot read .* safely"):
            read_tensors(path)
    with pytest.raises(InputError, match=r"cannot open .*No such file"):
        read_tensors(tmp_path / "absent.npy")
    (tmp_path / "folder.pt").mkdir()
    with pytest.raises(InputError, match=r"cannot open"):
        read_tensors(tmp_path / "folder.pt")
    torch.save({"epoch": 3}, tmp_path / "none.pt")
    with pytest.raises(InputError, match=r"expected tensors in .*found dict"):
        read_tensors(tmp_path / "none.pt")
    integers = {"i": torch.ones(3, dtype=torch.int64), "x": torch.ones(1)}
    with pytest.raises(InputError, match=r"the tensor 'i'; .* tensors are: x"):
        largest(integers, "i")
    with pytest.raises(InputError, match=r"a floating-point tensor; .*none"):
        largest({"i": integers["i"]})


# --- the command ---------------------------------------------------------------------


def run(*arguments: str) -> int:
    return command.main(list(arguments))


@pytest.mark.parametrize(
    ("flag", "start"),
    [
        ("--version", f"fl-lowrank {fll.__version__}\n"),
        ("--help", "usage: fl-lowrank compare "),
    ],
)
def test_command_shows_its_version_and_leads_with_compare(
    flag: str, start: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="0"):
        run(flag)
    assert capsys.readouterr().out.startswith(start)


def test_command_reports_rules_that_match_no_tensor(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = str(tmp_path / "update.npz")
    np.savez(path, w=np.ones((40, 9), "f4"), b=np.ones(9, "f4"))
    assert run("--Model", path, "--uplink", "gru*: f16; *: Top-K(10%)") == 0
    shown = capsys.readouterr()
    assert "topk(fraction=0.1)" in shown.out
    assert "--uplink: 'gru*' matches no array of the model" in shown.err
    assert run("--model", path, "--uplink", "B: exact; *: topk(0.1)") == 2
    assert "'B' matches no array of the model; did you mean" in capsys.readouterr().err


def test_shape_option_reports_all_compressors(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run("--shape", "24,40", "--add", "topk(k=3) >> f16()") == 0
    out = capsys.readouterr().out
    for name in COMPRESSORS:
        assert f"\n{name}(" in out
    assert "\ntopk(k=3) >> f16()" in out
    assert "float32, shape (24, 40): 3,840 bytes" in out
    # The reported size equals that of a real message.
    x = fll.rng.stream(0, "shape").normal(24, 40)
    payload, _ = fll.parse("natural()").encode(x, {}, fll.rng.stream(0, "report"))
    (line,) = (row for row in out.split("\n") if row.startswith("natural()"))
    assert line.split()[-2:] == [
        f"{len(fll.pack(payload)):,}",
        f"{8 * len(fll.pack(payload)) / 960:.4f}",
    ]
    assert "contractive, delta = 0.8889" in line


def test_compressor_option_limits_the_table(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "100")
    texts = ("f16()", "topk(fraction=0.01) >> natural()")
    assert run("--shape", "", *(w for t in texts for w in ("--compressor", t))) == 0
    lines = capsys.readouterr().out.strip().split("\n")
    assert len(lines) == 2 + 2 + len(texts)


def test_command_reports_rates_for_a_tensor_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    np.save(tmp_path / "u.npy", np.random.default_rng(0).standard_t(3, size=(30, 20)))
    assert run(str(tmp_path / "u.npy"), "--repeats", "1") == 0
    out = capsys.readouterr().out
    assert "u: float64, shape (30, 20), 4,800 bytes" in out
    for text in catalogue(every_rate=True):
        assert f"\n{text[:50]}" in out
    torch.save({"a": torch.ones(9), "b": torch.ones(4)}, tmp_path / "m.pt")
    options = ("--key", "b", "--compressor", "topk(k=1)", "--repeats", "1")
    assert run(str(tmp_path / "m.pt"), *options) == 0
    (row,) = (
        line.split()
        for line in capsys.readouterr().out.split("\n")
        if line.startswith("topk")
    )
    assert row[3] == "0.75"
    share = 8 * int(row[1]) / bounds.uncertainty_bits(4, 0.75)
    assert float(row[-1]) == pytest.approx(share, abs=1e-3)


def test_model_option_prints_the_model_report(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = str(tmp_path / "m.pt")
    torch.save(network(), path)
    rules = "*bias: f16(); *: powersgd(rank=1)"
    assert run("--model", path, "--uplink", rules) == 0
    out = capsys.readouterr().out
    assert out.strip() == f"{rules}\n\n{model_report(network(), rules)}"
    assert run("--model", path, "--gaussian") == 0
    default = "topk(fraction=0.01) >> natural()"
    expected = model_report(layout_of(network()), default)
    assert capsys.readouterr().out.strip() == f"{default}\n\n{expected}"


def test_bandwidth_report_comments_on_the_default_compressor(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert parse_scheduled(DEFAULT_UPLINK).at(50) == DEFAULT
    path = str(tmp_path / "m.pt")
    torch.save(network(), path)
    texts = ("--compressor", "sign()", "--compressor", DEFAULT, "--repeats", "1")
    assert run("--model", path, "--bandwidth", "1 kbps", *texts) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert f"Fastest: {DEFAULT}" in output or f"The default, {DEFAULT}, is" in output
    assert "a larger NMSE, training may need more rounds" in output
    assert DEFAULT in catalogue()


def test_rows_appear_as_they_are_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    output: list[str] = []
    measured = command_tables.measure

    def measure(text: str, x: torch.Tensor) -> Row:
        output.append(f"measure {text}")
        return measured(text, x)

    monkeypatch.setattr(command_tables, "measure", measure)
    monkeypatch.setattr("builtins.print", lambda text, **_: output.append(text))
    assert run("--shape", "9,9", "--compressor", "f16()", "--compressor", "sign()") == 0
    kinds = [line.partition(" ")[0] for line in output[3:]]
    assert kinds == ["measure", "f16()", "measure", "sign()"]


@pytest.mark.parametrize("terminal", [False, True])
def test_measurements_show_progress_on_a_terminal(
    terminal: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    output = io.StringIO()
    output.isatty = lambda: terminal
    monkeypatch.setattr(sys, "stderr", output)
    monkeypatch.setattr(os, "environ", {"TERM": "xterm"})
    with progress.Progress("encoding") as work:
        for text in work.over(["f16()", "[bold]"]):
            assert (text in output.getvalue()) == terminal
    assert ("1 of 2: f16()" in output.getvalue()) == terminal
    assert output.getvalue().endswith("\x1b[2K") == terminal


def test_bandwidth_report_says_whether_compression_saves_time(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rows are sorted by total time. On a slow link, the smallest message wins."""
    monkeypatch.setattr(time, "perf_counter", itertools.count(step=0.002).__next__)
    path = str(tmp_path / "m.pt")
    torch.save(network(), path)
    chosen = ("--compressor", "f16()", "--compressor", "sign()", "--repeats", "1")
    for speed, verdict in (
        ("8 kbps", "Fastest: sign()"),
        ("1e6 GB/s", "Compression does not pay"),
    ):
        assert run("--model", path, "--bandwidth", speed, *chosen) == 0
        out = capsys.readouterr().out
        assert verdict in out
        rows = [line.split() for line in out.split("\n")[2:5]]
        totals = [float(row[-1]) for row in rows]
        assert totals == sorted(totals)
        for row, total in zip(rows, totals, strict=True):
            assert sum(map(float, row[-4:-1])) == pytest.approx(total, rel=0.01)
    for wrong in ("20", "fast", "0 Mbit"):
        with pytest.raises(SystemExit):
            run("--model", path, "--bandwidth", wrong)


def test_transfer_table_for_rejected_or_huge_updates() -> None:
    (plain, refused) = transfers({"w": torch.tensor([math.nan])}, ["natural()"], 1e6)
    assert plain.text == "uncompressed"
    assert refused.refusal
    assert "All compressors rejected this update" in transfer_table([plain, refused])
    huge = {"w": torch.tensor([1e200, 1.5e200], dtype=torch.float64)}
    (found,) = (t for t in transfers(huge, ["topk(k=1)"], 1e6) if t.nmse)
    assert found.nmse == pytest.approx(1.0 / 3.25)


def test_command_reads_the_model_from_a_checkpoint(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = str(tmp_path / "run.ckpt")
    mask = {"mask": torch.full((99, 99), -math.inf).triu(1)}  # the largest
    state = {"param_groups": [], "state": {0: {"step": torch.ones(2)}}}
    torch.save({"model": network() | mask, "optimizer": state}, path)
    assert run("--model", path, "--uplink", "f16()") == 0
    full_output = capsys.readouterr().out
    assert str(model_report(network() | mask, "f16()")) in full_output
    assert "infinite values: 'mask'." in full_output
    assert "not part of the model: optimizer (1 tensors)." in full_output
    assert run(path, "--uplink", "f16()") == 0  # --uplink implies --model
    assert capsys.readouterr().out == full_output
    assert run("--model", path, "--gaussian", "--uplink", "f16()") == 0
    assert "infinite values: 'mask'." in capsys.readouterr().out
    assert run(path, "--compressor", "f16()") == 0
    assert capsys.readouterr().out.startswith("fc.weight: float32, shape (60, 72)")
    for key in ("conv.weight", "model.conv.weight"):
        assert run(path, "--key", key, "--compressor", "f16()") == 0
        assert f"{key}: float32, shape (8, 3, 3, 3)" in capsys.readouterr().out


def test_uplink_rules_apply_to_a_shape(capsys: pytest.CaptureFixture[str]) -> None:
    rules = "*.bias: f16(); *: powersgd(rank=2)"
    assert run("--shape", "64,32", "--uplink", rules) == 0
    out = capsys.readouterr().out
    assert out.strip() == f"{rules}\n\n{model_report({'tensor': (64, 32)}, rules)}"


def test_options_that_would_be_ignored_are_rejected(
    capsys: pytest.CaptureFixture[str],
) -> None:
    for arguments in (
        ["--uplink", "f16()", "--compressor", "natural()"],
        ["--model", "a.pt", "--add", "natural()"],
        ["--model", "a.pt", "--key", "w"],
        ["--model", "a.pt", "--shape", "3,4"],
        ["a.pt", "--shape", "3,4"],
        ["a.pt", "--gaussian", "--key", "w"],
        ["--model", "a.pt", "--bandwidth", "1Mbit", "--uplink", "f16()"],
    ):
        with pytest.raises(SystemExit):
            run(*arguments)
        assert "not both" in capsys.readouterr().err


def test_errors_are_one_clear_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    torch.save({"x": torch.tensor([1.0, math.nan])}, tmp_path / "nan.pt")
    (tmp_path / "bad.pt").write_bytes(b"no tensors")
    for arguments, reason in (
        ((str(tmp_path / "bad.pt"),), "cannot read"),
        ((str(tmp_path / "absent.npy"),), "No such file"),
        ((str(tmp_path / "nan.pt"),), "expected finite numbers in 'x'"),
        ((str(tmp_path / "nan.pt"), "--key", "y"), "the tensor 'y'"),
        (("--compressor", "nothing()"), "unknown compressor 'nothing'"),
        (("--add", "spherical(alpha=0.1, block=30)"), "use block=12"),
        (("--model", str(tmp_path / "nan.pt"), "--uplink", "("), "cannot parse '('"),
    ):
        assert run(*arguments) == 2
        out, err = capsys.readouterr()
        assert out == ""
        assert err.startswith("python -m fl_lowrank: ")
        assert reason in err
        assert err.count("\n") == 1
    for wrong in (["--shape", "3,x"], ["--shape", "-1"], ["--shape", "99999,99999"],
                  ["a.npy", "--model", "b.pt"]):  # fmt: skip
        with pytest.raises(SystemExit) as caught:
            run(*wrong)
        assert caught.value.code == 2
        assert "expected sizes" in (err := capsys.readouterr().err) or "both" in err


def test_the_command_prints_before_importing_torch(tmp_path: Path) -> None:
    """Importing PyTorch takes seconds. The stub used here exits on import."""
    (tmp_path / "torch.py").write_text("raise SystemExit")
    child = subprocess.run(
        [sys.executable, "-m", "fl_lowrank", "--shape", "8"],
        capture_output=True,
        text=True,
        check=True,
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(fll.__file__).parents[1])},
    )
    assert child.stderr == "Loading PyTorch.\n"


def test_a_closed_pipe_is_not_an_error() -> None:
    """As in ``python -m fl_lowrank | head``."""
    command = [sys.executable, "-m", "fl_lowrank", "--shape=2", "--compressor=f16()"]
    reading, writing = os.pipe()
    os.close(reading)
    try:
        done = subprocess.run(
            command,
            stdout=writing,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
            cwd=Path(fll.__file__).parents[1],
        )
    finally:
        os.close(writing)
    assert (done.returncode, done.stderr) == (0, "Loading PyTorch.\n")
