"""Links between the Markdown files resolve, including their anchors."""

import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.sources import ROOT

DOCUMENTS = sorted(
    [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*/*.md")]
)

_CODE = re.compile(r"^( *)(```|~~~).*?^\1\2", re.DOTALL | re.MULTILINE)
_HEADING = re.compile(r"^#{1,6} +(.+?) *#*$", re.MULTILINE)
_LINK = re.compile(r"\]\(\s*<?([^)\s>]+)")


def anchors(text: str) -> Iterator[str]:
    """Yield the anchors that GitHub generates for the headings."""
    seen: Counter[str] = Counter()
    for heading in _HEADING.findall(_CODE.sub("", text)):
        shown = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).lower()
        anchor = re.sub(r"[^\w\- ]", "", shown).replace(" ", "-")
        yield f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor
        seen[anchor] += 1


def test_anchors_match_those_of_github() -> None:
    text = "# A `flwr run`, twice\n```\n# no\n```\n## Flower's [own](x.md)\n## A\n## A"
    assert list(anchors(text)) == ["a-flwr-run-twice", "flowers-own", "a", "a-1"]


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: str(p.relative_to(ROOT)))
def test_links_resolve(path: Path) -> None:
    text = _CODE.sub("", path.read_text(encoding="utf-8"))
    for link in _LINK.findall(text):
        if re.match(r"[a-z]+:", link):
            continue
        name, _, anchor = link.partition("#")
        target = path.parent / name if name else path
        assert target.exists(), f"{link}: no such file"
        if anchor and target.suffix != ".rst":  # Sphinx checks the API's entries
            there = set(anchors(target.read_text(encoding="utf-8")))
            assert anchor in there, f"{link}: no such heading, found {sorted(there)}"


def test_no_paragraph_continues_a_table() -> None:
    """Without a blank line, Markdown shows a paragraph's lines as further rows."""
    for path in DOCUMENTS:
        text = _CODE.sub("", path.read_text(encoding="utf-8"))
        assert not re.findall(r"^\|.*\n(?!\||<!--)(.+)", text, re.MULTILINE), path


def test_the_index_lists_every_page() -> None:
    listed = _LINK.findall((ROOT / "docs" / "index.md").read_text(encoding="utf-8"))
    docs = ROOT / "docs"
    pages = {path.relative_to(docs).as_posix() for path in docs.rglob("*.md")}
    assert pages - set(listed) == {"index.md"}
