"""Scripts run unchanged, away from their addresses and files."""

import os
import shlex
import shutil
import socket
import subprocess
import sys

import pytest

from fl_lowrank.__main__ import main
from fl_lowrank.compare import AppError, compare_app
from fl_lowrank.compare.running import guard
from fl_lowrank.compare.running.scripts import read_scripts
from tests.support.compared_folders import read_files
from tests.support.sources import ROOT

#: Takes the place of Ray, which a failing test must not start.
RAY = "def init(*args, **kwargs):\n    raise SystemExit('Ray was started')\n"


@pytest.fixture(autouse=True)
def address(tmp_path, monkeypatch):
    """Yield the address of a server that no script may contact."""
    shutil.copy(ROOT / "tests/support/compared_script.py", tmp_path / "main.py")
    (tmp_path / "model.pt").write_text("trained for a week")
    (tmp_path / "ray.py").write_text(RAY)
    (tmp_path / "with_ray.py").write_text(
        "import ray, runpy\nray.init()\nrunpy.run_path('main.py', run_name='__main__')"
    )
    before = read_files(tmp_path)
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert read_files(tmp_path) == before


def test_the_guard_covers_the_grpc_server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("guard")
    package = folder / "flwr/compat/server/grpc_bidi"
    package.mkdir(parents=True)
    (folder / "flwr/__init__.py").touch()
    (package / "__init__.py").touch()
    (package / "grpc_server.py").write_text("def start_grpc_server(): pass")
    shutil.copy(guard.__file__, folder / "sitecustomize.py")
    code = "import flwr.compat.server.grpc_bidi.grpc_server as m; m.start_grpc_server()"
    variables = dict.fromkeys(("PYTHONPATH", guard.RUN_VARIABLE), str(folder))
    subprocess.run([sys.executable, "-c", code], cwd=folder, env=os.environ | variables)
    assert "could reach a real server" in (folder / "error").read_text()


def test_commands_are_split_without_a_shell():
    scripts = read_scripts("main.py", [], ["python -u main.py 'a {id}' $HOME ; {x}"], 2)
    assert [command.arguments for command in scripts.clients] == [
        [f"a {index}", "$HOME", ";", "{x}"] for index in range(2)
    ]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("other.py", "found no such file"),
        ("main.py -c rounds=1", "arguments after --"),
        ("main.py --client 'sh run.sh'", "no shell runs it"),
        ("main.py --client main.py --client main.py --clients 3", "found it 2 times"),
        (". -- --rounds 5", "only with a script"),
    ],
)
def test_invalid_commands_name_their_cause(options, message, capsys):
    assert main(["compare", *shlex.split(options)]) == 2
    assert message in capsys.readouterr().err


def test_a_script_without_a_federation_has_not_failed(tmp_path_factory):
    script = tmp_path_factory.mktemp("app") / "train.py"
    script.write_text("print('trained')")
    with pytest.raises(AppError, match="expected the script to call start_") as caught:
        compare_app(script)
    assert "fails" not in str(caught.value)
