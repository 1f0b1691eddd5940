"""The advice on an extra never names the package alone, which is not on PyPI."""

import json

import pytest

from fl_lowrank.runtime.extras import format_install_command

GIT = {"url": "https://example.org/a", "vcs_info": {"vcs": "git", "commit_id": "1f"}}


@pytest.mark.parametrize(
    ("origin", "expected"),
    [
        (GIT, '"fl-lowrank[plots] @ git+https://example.org/a@1f"'),
        ({"url": "HERE", "dir_info": {}}, '"HERE[plots]"'),
        ({"url": "HERE", "dir_info": {"editable": True}}, '-e "HERE[plots]"'),
        ({"url": "HERE/deleted.whl"}, '"path/to/clone[plots]"'),
        (None, '"path/to/clone[plots]"'),
    ],
)
def test_the_command_names_the_origin(origin, expected, tmp_path, monkeypatch):
    folder = tmp_path / "my clone"
    info = folder / "fl_lowrank-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Name: fl-lowrank\nVersion: 1.0\n")
    if origin:
        text = json.dumps(origin).replace("HERE", folder.as_uri())
        (info / "direct_url.json").write_text(text)
    monkeypatch.syspath_prepend(folder)
    expected = expected.replace("HERE", str(folder))
    assert format_install_command("plots") == f"pip install {expected}"
