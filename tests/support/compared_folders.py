"""The folder of the app in `tests.support.compared_app`."""

from pathlib import Path

APP = Path(__file__).with_name("compared_app.py")
PYPROJECT = """
[tool.flwr.app.components]
serverapp = "compared_app:server"
clientapp = "compared_app:client"

[tool.flwr.app.config]
form = "strategy"
fault = ""
own = ""  # if the app compresses already, the folder of its state
files = false

[tool.flwr.federations]
default = "local"
local.options.num-supernodes = 12
"""


def write_app(folder: Path) -> None:
    files = {
        "pyproject.toml": PYPROJECT,
        "compared_app.py": APP.read_text(),
        "data/input.txt": "input",
        "results/model.pt": "an earlier result",
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def read_files(folder: Path) -> dict[Path, bytes | bool]:
    return {path: path.is_dir() or path.read_bytes() for path in folder.rglob("*")}
