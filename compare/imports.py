"""``--import`` of both commands: the user's own compressors."""

from pathlib import Path

from fl_lowrank.compressors import plugins
from fl_lowrank.errors import CompressionError, SettingError
from fl_lowrank.runtime.user_modules import describe_error, extend_import_path


def import_compressors(module: str) -> None:
    """Make the compressors of a module or file known here and in child processes.

    A module that has been imported before does not run again.
    """
    extend_import_path(Path.cwd())  # only ``python -m`` adds it
    try:
        plugins.share_module(module)
    except (ImportError, CompressionError) as error:
        raise SettingError(f"--import {module}: {error}") from error
    except Exception as error:
        raise SettingError(f"--import {module}: {describe_error(error)}.") from error
