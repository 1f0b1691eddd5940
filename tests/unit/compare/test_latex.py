"""Any label compiles with pdfLaTeX, and stays text."""

import shutil
import subprocess

import pytest

from fl_lowrank.compare.paper.latex import escape_latex
from fl_lowrank.compare.paper.rows import Metric, PaperRow, PaperRows, Result
from fl_lowrank.compare.paper.table import format_latex


@pytest.mark.parametrize(
    ("label", "spelled"),
    [
        ("FedProx (μ=0.01)", r"FedProx ($\mu$=0.01)"),
        ("\N{MICRO SIGN} ≤ Δ", r"$\mu$ $\leq$ $\Delta$"),
        ("R² of Mu\u0308ller", r"R\textsuperscript{2} of M\"{u}ller"),
        (r"$\mu$", r"\$\textbackslash{}mu\$"),
        ("日", r"\texttt{U+65E5}"),
    ],
)
def test_a_character_is_spelled_as_a_command(label, spelled):
    assert escape_latex(label) == spelled


@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs pdfLaTeX")
def test_a_table_with_any_characters_compiles(tmp_path):
    codes = [*range(1, 0x500), *range(0x1E00, 0x2700), 0x65E5, 0xFB01, 0x1D6FC, 0x1F600]
    names = ["".join(map(chr, codes[i : i + 8])) for i in range(0, len(codes), 8)]
    metric = Metric("a", "Accuracy", "%", 100, 2)
    results = {metric: Result(0.8, 0.01, -1, (-2, 0))}
    rows = [PaperRow(x, x, x, 3, None, results, 1e3, 1e6, 1e6) for x in names]
    table = format_latex(PaperRows(rows, [metric], "μ", notes=names[:40]))
    start = r"\documentclass{article}\usepackage{booktabs}\begin{document}"
    (tmp_path / "a.tex").write_text(f"{start}\n{table}\\end{{document}}", "utf-8")
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "a.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout[-1000:]
