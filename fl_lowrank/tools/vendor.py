"""Copy fl-lowrank into a Flower app: ``python -m fl_lowrank.tools.vendor PATH``.

The app then contains all sources, so the machines that run it need only the packages in
`REQUIREMENTS`. Flower puts the app's folder first on the import path, so the copy is
used even where another release of fl-lowrank is installed.
"""

import argparse
import hashlib
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Sequence
from pathlib import Path

from .. import __version__
from ..errors import SettingError
from ..runtime.files import temporary_folder
from ..runtime.system import escape_unencodable_output

PACKAGE = Path(__file__).parents[1]
#: Packages to install in addition to Flower and PyTorch. PyTorch depends on filelock,
#: but accepts older versions.
REQUIREMENTS = ("filelock>=3.30", "psutil", "zlib-ng")
#: Marks a folder as a vendored copy. It is Markdown because Flower bundles only known
#: file types.
NOTE = "VENDORED.md"
_NOTE_TEMPLATE = """\
# fl-lowrank {version}

This copy was made by `python -m fl_lowrank.tools.vendor`, and is under the
[license](LICENSE.md) of fl-lowrank. Running the command again replaces the copy, unless
a file was modified. In addition to Flower and PyTorch, it needs {requirements}.
Entropy coding is faster if the optional package constriction is installed.

SHA-256 of the files: {digest}
"""


def vendor(app: Path) -> Path:
    """Copy the package into an app's folder, replacing an earlier copy.

    Raises
    ------
    SettingError
        If the folder is not an app, or its ``fl_lowrank`` is not an unmodified copy.
    """
    if not (app / "pyproject.toml").is_file():
        msg = (
            f"vendor: expected a Flower app, found no pyproject.toml in {app}; pass "
            "the app's top-level folder"
        )
        raise SettingError(msg)
    target = app / "fl_lowrank"
    if target.exists():
        _check_replaceable(target)
    # Build the copy in a temporary folder, and move it into place once it is complete.
    with temporary_folder(app, ".fl_lowrank-") as folder:
        copy = folder / "fl_lowrank"
        for name, source in _source_files().items():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, copy / name)
        version = f'"""The version of this copy."""\n\nVERSION = "{__version__}"\n'
        (copy / "runtime" / "version.py").write_text(version, "utf-8", newline="\n")
        text = _NOTE_TEMPLATE.format(
            version=__version__,
            requirements=", ".join(REQUIREMENTS),
            digest=_hash_folder(copy),
        )
        (copy / NOTE).write_text(text, "utf-8", newline="\n")
        if target.exists():
            shutil.rmtree(target)
        copy.rename(target)
    return target


def files_omitted_from_bundle(app: Path) -> list[str]:
    """Return the files of the copy that ``flwr build`` omits from the app's bundle.

    Raises
    ------
    SettingError
        If Flower cannot build the app.
    """
    flwr = "from flwr.cli.app import app; app()"
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run(
            [sys.executable, "-c", flwr, "build", "--app", str(app.resolve())],
            cwd=folder,
            capture_output=True,
            env=os.environ | {"PYTHONIOENCODING": "utf-8"},  # Flower prints emoji
            encoding="utf-8",
            errors="replace",
            check=False,
        )
        packed = list(Path(folder).glob("*.fab"))
        if not packed:
            msg = f"vendor: flwr build failed for {app}:\n{done.stdout}{done.stderr}"
            raise SettingError(msg)
        with zipfile.ZipFile(packed[0]) as bundle:
            names = set(bundle.namelist())
    copied = _list_bundled_files(app / "fl_lowrank")
    return [name for name in copied if f"fl_lowrank/{name}" not in names]


def _source_files() -> dict[str, Path]:
    """Return this package's files, keyed by their paths in the installed package.

    The simulations are left out, since an app does not import them.
    """
    roots = {"": PACKAGE}
    for name in ("clients", "compare", "strategies"):
        spec = importlib.util.find_spec(f"fl_lowrank.{name}")
        assert spec is not None
        assert spec.origin is not None
        roots[f"{name}/"] = Path(spec.origin).parent
    return {
        f"{prefix}{name}": root / name
        for prefix, root in roots.items()
        for name in _list_bundled_files(root)
        if name != NOTE and not name.startswith("simulations/")
    }


def _list_bundled_files(root: Path) -> list[str]:
    """Return the relative paths of the Python and Markdown files below a folder."""
    found = (path for kind in ("*.py", "*.md") for path in root.rglob(kind))
    return sorted(path.relative_to(root).as_posix() for path in found)


def _hash_folder(copy: Path) -> str:
    """Hash the names and contents of all files, except for `NOTE` and bytecode.

    The hash is the same on all systems, even if Git has converted the line endings.
    """
    found = hashlib.sha256()
    for path in sorted(copy.rglob("*"), key=lambda path: path.parts):
        if path.is_file() and path.suffix != ".pyc" and path != copy / NOTE:
            data = path.read_bytes().replace(b"\r\n", b"\n")
            content = hashlib.sha256(data).hexdigest()
            found.update(f"{path.relative_to(copy).as_posix()} {content}\n".encode())
    return found.hexdigest()


def _check_replaceable(target: Path) -> None:
    """Raise unless a folder is an unmodified copy, other than the running package."""
    if PACKAGE.resolve() == target.resolve():
        msg = (
            f"vendor: expected to run from an installed fl-lowrank, found {target}, "
            "which it would replace; run the command in a folder without a copy"
        )
        raise SettingError(msg)
    note = target / NOTE
    if not note.is_file() or _hash_folder(target) not in note.read_text("utf-8"):
        msg = (
            f"vendor: expected nothing or an unchanged copy at {target}, found other "
            "files; move or remove them"
        )
        raise SettingError(msg)


def main(arguments: Sequence[str] | None = None) -> int:
    """Copy the package, print the remaining steps and return the exit code."""
    escape_unencodable_output()
    parser = argparse.ArgumentParser(
        prog="python -m fl_lowrank.tools.vendor",
        description="Copy fl-lowrank into a Flower app, so that the machines that run "
        "the app do not need to install it.",
    )
    parser.add_argument("app", type=Path, help="folder of the app's pyproject.toml")
    app = parser.parse_args(arguments).app
    try:
        target = vendor(app)
        missing = files_omitted_from_bundle(app)
    except SettingError as error:
        print(f"python -m fl_lowrank.tools.{error}", file=sys.stderr)
        return 2
    if missing:
        print(
            f"python -m fl_lowrank.tools.vendor: flwr build omits {len(missing)} files "
            f'of {target}, such as {missing[0]}: add "fl_lowrank/**" to fab-include '
            "in the app's pyproject.toml, or narrow its fab-exclude or .gitignore",
            file=sys.stderr,
        )
        return 1
    print(
        f"fl-lowrank {__version__} is in {target}. Machines that run the app need "
        f"{', '.join(REQUIREMENTS)} in addition to Flower and PyTorch; the "
        "optional package constriction makes entropy coding faster."
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
