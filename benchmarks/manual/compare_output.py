"""Renew the manual's output of ``fl-lowrank compare``, in about five minutes.

Run ``python -m benchmarks.manual.compare_output`` after a change to the report.
"""

from fl_lowrank.compare import compare_app

from .results import ROOT

_COMMAND = "$ fl-lowrank compare examples/quickstart --seeds 3\n"


def main() -> None:
    """Run the manual's command, and put its table and verdicts into the code block."""
    comparison = compare_app(ROOT / "examples" / "quickstart", seeds=3)
    if comparison.is_interrupted or comparison.list_violations():
        raise SystemExit(str(comparison))
    path = ROOT / "docs" / "reference" / "compare.md"
    before, rest = path.read_text("utf-8").split(_COMMAND)
    after = rest[rest.index("```") :]
    parts = str(comparison).split("\n\n")
    table = next(i for i, part in enumerate(parts) if "\nCPU time " in part)
    excerpt = "\n\n".join([*parts[: table + 1], "...", parts[-1]])
    path.write_text(f"{before}{_COMMAND}{excerpt}\n{after}", "utf-8", newline="\n")


if __name__ == "__main__":
    main()
