"""Creates the parts of a run that depend on its settings and its checkpoint."""

from collections.abc import Mapping
from typing import Any

from flwr.app import ArrayRecord
from flwr.serverapp.strategy import Strategy

from fl_lowrank.downlink.precision import MIN_MODEL_BYTES, Requirements
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.errors import SettingError
from fl_lowrank.feedback import Feedback, named
from fl_lowrank.flower.conversions import layout_of_views, views_of

from ..checkpoint.references import ReferenceFolder
from ..inner import traits
from ..messaging.client_table import ReferenceView
from ..messaging.compressed_downlink import CompressedDownlink
from ..messaging.plain_downlink import PlainDownlink
from ..messaging.run_state import RunState
from ..precision.downlink_setting import check_codec
from ..settings import Settings


def is_saved(settings: Settings) -> bool:
    """Return whether a run writes a checkpoint, or may resume from one."""
    return settings.checkpoint is not None or settings.resume is not None


def warn_of_lost_guarantees(state: RunState, strategy: Strategy | None) -> None:
    """Warn of settings that void the differential privacy of a held wrapper."""
    settings = state.settings
    compresses = settings.uplink is not None
    for reason in traits.list_lost_guarantees(
        strategy,
        settings.feedback if compresses else None,
        linear=compresses and settings.linear,
        has_moments=settings.moments is not None,
        is_saved=is_saved(settings),
    ):
        state.advice.warn_of_lost_guarantee(reason)


def match_stored_feedback(
    settings: Settings, stored: str, fitted: Feedback
) -> Feedback:
    """Return the checkpoint's error-feedback method, which must be the setting."""
    if stored == str(settings.feedback):  # saved without fitting it to the model
        return settings.feedback
    if stored == str(fitted):
        return fitted
    earlier_defaults = {
        "plain": settings.is_clipped,
        "ef": not settings.feedback.has_memory,  # as with Krum
    }
    if settings.arguments.feedback is None and earlier_defaults.get(named(stored).name):
        return named(stored)
    msg = (
        f'{settings.who}: {settings.resume} was written with feedback="{stored}", '
        f'found "{fitted}"; resume with the same error-feedback method'
    )
    raise SettingError(msg)


def create_downlink(
    state: RunState, initial: ArrayRecord, checkpoint: Mapping[str, Any]
) -> PlainDownlink:
    """Create the downlink that the settings select, with its stored references."""
    settings = state.settings
    stored = checkpoint.get("downlink")
    if settings.downlink is None:
        return PlainDownlink()
    if settings.auto_downlink and checkpoint and stored is None:
        return PlainDownlink()  # the run continues as it began
    exact = state.uplink.exact
    check_codec(settings.downlink, layout_of_views(views_of(initial)), exact)
    protections = state.uplink.preset.protections
    requirements = Requirements(
        settings.downlink,
        is_default=settings.has_default_downlink,
        has_server_optimizer=settings.has_server_optimizer,
        is_strict=settings.has_default_downlink and protections.is_strict,
        for_variates=settings.variates_downlink,
        start_factor=protections.start_factor,
        refines_frozen=protections.refines_frozen,
    )
    references = ReferenceView(state.clients)
    server = Downlink(
        requirements,
        exact,
        settings.compressor_seed,
        bool(settings.replays),
        max_encoded_bytes=protections.max_encoded_bytes,
        clients=references,
    )
    if settings.resume is not None and stored is not None:
        folder = ReferenceFolder(settings.resume, settings.who)
        folder.load(server, stored, checkpoint["integers"])
    return CompressedDownlink(
        server,
        state.advice,
        min_bytes=MIN_MODEL_BYTES if settings.auto_downlink else 0,
    )
