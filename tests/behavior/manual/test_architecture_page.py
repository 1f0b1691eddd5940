"""The map in docs/development/architecture.md has every folder."""

import re

import pytest

from tests.support.sources import ROOT

PAGE = (ROOT / "docs" / "development" / "architecture.md").read_text("utf-8")


@pytest.mark.parametrize(
    ("package", "heading"),
    [
        ("fl_lowrank", "The folders of the core"),
        ("strategies", "The folders of the server"),
    ],
)
def test_the_map_lists_each_folder_once(package: str, heading: str) -> None:
    _, rest = PAGE.split(f"### {heading}\n")
    section, _, _ = rest.partition("\n#")
    listed = re.findall(r"^\| `(\w+)/` \|", section, re.MULTILINE)
    folders = [path.parent.name for path in (ROOT / package).glob("*/__init__.py")]
    assert sorted(listed) == sorted(folders)
