"""Links from generated text to the sections that show the measurements."""

#: The linked sections of ``docs/benchmarks.md``. The others are in ``docs/results``.
_MAIN_SECTIONS = (
    *("summary", "where-the-default-loses-accuracy", "the-three-families"),
    *("slow-links", "when-compression-saves-time"),
    "ram-and-cpu-time",
)


def format_link(title: str, section: str, docs: str = "") -> str:
    """Format a link to a section, for a page whose path to ``docs/`` is `docs`."""
    page = "benchmarks.md" if section in _MAIN_SECTIONS else "results/README.md"
    return f"[{title}]({docs}{page}#{section})"
