"""Training as in a locked-down container: unknown user, no network, one volume.

The app in `examples/quickstart` trains on the clients' data files, with the variables
of the Dockerfile in docs/how-to/containers.md. It runs once with the installed wheel,
and once with a vendored copy of fl-lowrank.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.other_flower import ROOT, site_packages
from tests.support.examples import FOLDER


def can_unshare() -> bool:
    """Return whether a process may create mount and network namespaces."""
    command = ["unshare", "--mount", "--net", "true"]
    if not shutil.which("unshare"):
        return False
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


pytestmark = pytest.mark.skipif(
    not can_unshare(), reason="needs root, and the right to unshare"
)

DATA = "/app/data"  # the volume in the Dockerfile
USER = "12345"  # has no name and no home
TRAIN = """
import json, sys
import fl_lowrank
from fl_lowrank.tools.testing import LoopbackGrid
from quickstart import client_app, server_app

for place in ("/tmp", "."):
    try:
        open(f"{place}/written", "w")
    except OSError:
        continue
    sys.exit(f"{place} can be written")
config, nodes = json.loads(sys.argv[1])
grid = LoopbackGrid(client_app.app, len(nodes), run_config=config, node_configs=nodes)
grid.run_app(server_app.app)
print(fl_lowrank.__file__)
"""


def environment(volume: Path) -> Iterator[str]:
    """Yield the variables of the manual's Dockerfile, with another volume path."""
    page = (ROOT / "docs" / "how-to" / "containers.md").read_text("utf-8")
    (line,) = re.findall(r"^ENV (.*FL_LOWRANK_MEMORY_DIR.*)$", page, re.MULTILINE)
    yield from line.replace(DATA, str(volume)).split()


def isolation_script(volume: Path, *needed: Path) -> str:
    """Return a script that hides private folders and makes the root read-only."""
    kept = [volume, *needed]
    above = [[p for p in folder.parents if not p.stat().st_mode & 1] for folder in kept]
    closed = {parents[-1] for parents in above if parents}
    lines = ["set -e", "mount -t tmpfs tmpfs /mnt"]
    for i, folder in enumerate(kept):
        lines += [f"mkdir /mnt/{i}", f"mount --bind '{folder}' /mnt/{i}"]
    lines += [f"mount -t tmpfs -o mode=755 tmpfs '{folder}'" for folder in closed]
    for i, folder in enumerate(kept):
        lines += [f"mkdir -p '{folder}'", f"mount --bind /mnt/{i} '{folder}'"]
    lines += [f"mount -o remount,bind,ro '{folder}'" for folder in [*closed, "/"]]
    return "\n".join([*lines, 'exec "$@"'])


@pytest.fixture(params=["installed", "carried"])
def app_and_python(
    request: pytest.FixtureRequest, strangers_python: Path, tmp_path: Path
) -> tuple[Path, Path]:
    """Return the app and a Python, exactly one of which contains fl-lowrank."""
    app = tmp_path / "app"
    shutil.copytree(FOLDER / "quickstart", app)
    if request.param == "installed":
        return app, strangers_python
    vendor = [strangers_python, "-m", "fl_lowrank.tools.vendor", app]
    subprocess.run(vendor, cwd=tmp_path, check=True)
    other = tmp_path / "environment"
    shutil.copytree(strangers_python.parents[1], other, symlinks=True)
    shutil.rmtree(site_packages(other) / "fl_lowrank")
    return app, other / "bin" / "python"


def test_the_cnn_example_trains_in_a_locked_down_container(
    app_and_python: tuple[Path, Path], tmp_path: Path
) -> None:
    app, python = app_and_python
    demo, volume = tmp_path / "demo", tmp_path / "volume"
    write = [sys.executable, "-m", "quickstart.demo_data", demo, "2"]
    subprocess.run(write, cwd=app, check=True)
    volume.mkdir()
    os.chown(volume, int(USER), int(USER))
    project = tomllib.loads((app / "pyproject.toml").read_text("utf-8"))
    config = project["tool"]["flwr"]["app"]["config"] | {"num-rounds": 1}
    nodes = [{"data-path": str(demo / f"{i}.npz")} for i in range(2)]
    packages = [Path(p) for p in sys.path if Path(p).name == "site-packages"]
    needed = [app, demo, python.parents[1], Path(sys.base_prefix), *packages]
    for folder in (app, demo, python.parents[1]):
        folder.chmod(0o755)
    done = subprocess.run(
        [
            *(
                "unshare",
                "--mount",
                "--net",
                "sh",
                "-c",
                isolation_script(volume, *needed),
                "sh",
            ),
            *("setpriv", "--reuid", USER, "--regid", USER, "--clear-groups"),
            *("--bounding-set=-all", "--inh-caps=-all", "--no-new-privs"),
            *("env", "-i", "--chdir", app, *environment(volume)),
            *(python, "-c", TRAIN, json.dumps([config, nodes])),
        ],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    carried = (app / "fl_lowrank").exists()
    place = app if carried else python.parents[1]
    assert Path(done.stdout.splitlines()[-1]).is_relative_to(place)
    memories = {path.name for path in (volume / "memories").iterdir()}
    assert {"partition-0.memory", "partition-1.memory"} <= memories
