"""Writes the stored results into the README, the manual and the pictures."""

import re

from .catalog import BENCHMARKS, load_results
from .families_long import draw_curves
from .picture import draw_comparison
from .results import ROOT
from .summary import SUMMARIES
from .tradeoff import draw_families

PAGES = (
    ROOT / "README.md",
    ROOT / "docs" / "benchmarks.md",
    ROOT / "docs" / "guide" / "limits.md",
    ROOT / "docs" / "guide" / "tuning.md",
    ROOT / "docs" / "results" / "README.md",
)
#: The function that draws each picture. A file has the name of its benchmark.
PICTURES = {
    ROOT / "docs" / "comparison.png": draw_comparison,
    ROOT / "docs" / "families-long.png": draw_curves,
    ROOT / "docs" / "tradeoff.png": draw_families,
}
_BLOCK = re.compile(r"(<!-- results: ([\w-]+) -->\n).*?(?=<!-- end -->)", re.DOTALL)


def fill_blocks(text: str) -> str:
    """Regenerate the text between each ``<!-- results: NAME -->`` and its end mark."""
    results = {name: load_results(name) for name in BENCHMARKS}

    def generate(name: str) -> str:
        if name in SUMMARIES:
            return SUMMARIES[name](results)
        table = BENCHMARKS[name].tabulate(results[name])
        minutes = results[name].count_minutes()
        command = f"`python -m benchmarks {name} --renew`"
        return f"{table}\nCommand: {command} (runs of {minutes:.0f} min in total).\n"

    return _BLOCK.sub(lambda found: found[1] + generate(found[2]), text)


def write_pages() -> None:
    """Regenerate all tables and pictures."""
    for path in PAGES:
        path.write_text(fill_blocks(path.read_text("utf-8")), "utf-8", newline="\n")
    for path, draw in PICTURES.items():
        draw(load_results(path.stem), path)
