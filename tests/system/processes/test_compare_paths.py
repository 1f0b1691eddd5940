"""`compare` starts its runs in the current folder if the app misses a file."""

from fl_lowrank.compare import compare_app
from tests.support.compared_folders import read_files, write_app


def write_project(top, code):
    """Write an app that runs some code when it is imported, and a file above it."""
    write_app(top / "fl")
    (top / "goal.txt").write_text("old")
    with (top / "fl/compared_app.py").open("a") as file:
        file.write(f"\nimport pathlib\n{code}\n")


def test_all_runs_start_in_the_current_folder(tmp_path, monkeypatch, capsys):
    code = "open('goal.txt', 'r+').write('new'); pathlib.Path('output').touch()"
    write_project(tmp_path, code)
    monkeypatch.chdir(tmp_path)
    before = read_files(tmp_path)
    comparison = compare_app("fl", num_clients=2, presets="default", control=False)
    assert comparison.is_repeatable
    assert not comparison.list_violations()
    assert read_files(tmp_path) == before
    assert "goal.txt, which is only in the current folder" in capsys.readouterr().err
