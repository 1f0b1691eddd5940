"""Creates the server's error-feedback state for the ``memory`` setting."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, cast, get_args

from ..errors import SettingError
from ..feedback import Feedback
from ..parsing.values import parse_choice
from .per_client import PerClientFeedbackState
from .server import AggregatedFeedbackState, ServerFeedbackState, new_run_id
from .vector_files import TemporaryVectors, VectorFiles

type MemoryMode = Literal["sum", "per-node"]


def parse_memory_mode(given: str) -> MemoryMode:
    """Parse the ``memory`` setting; raise `SettingError` for an unknown mode."""
    modes = get_args(MemoryMode.__value__)
    return cast(MemoryMode, parse_choice("Compressed", "memory", given, modes))


def choose_state_folder(
    mode: MemoryMode, folder: Path | None, checkpoint: Path | None
) -> Path | None:
    """Choose the folder for the per-client state; None if the run needs none.

    Raises
    ------
    SettingError
        If a folder is given in mode ``sum``.
    """
    if mode == "sum":
        if folder is not None:
            msg = (
                'Compressed: memory_dir= requires memory="per-node", found '
                'memory="sum"; set memory="per-node", or remove memory_dir='
            )
            raise SettingError(msg)
        return None
    if folder is None and checkpoint is not None:
        return Path(f"{checkpoint}.memories")
    return folder


def create_server_state(
    feedback: Feedback,
    folder: Path | None,
    plain: Mapping[str, Any] | None,
    mode: MemoryMode = "sum",
) -> ServerFeedbackState:
    """Create the state of a new run, or restore it from the state dict ``plain``."""
    if (folder is None and mode == "sum") or not feedback.has_share:
        cls = AggregatedFeedbackState if feedback.has_share else ServerFeedbackState
        return cls.from_state_dict(feedback, plain) if plain else cls(feedback)
    run_id = bytes.fromhex(plain["fid"]) if plain else new_run_id()
    files = TemporaryVectors() if folder is None else VectorFiles(folder, run_id)
    if not plain:
        return PerClientFeedbackState(feedback, run_id, files=files)
    feedback_state = PerClientFeedbackState.from_state_dict(
        feedback, plain, files=files
    )
    feedback_state.reset_if_files_missing()
    return feedback_state
