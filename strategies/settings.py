"""Parses and validates the settings of `Compressed` and `CompressedGrid`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeAlias

from flwr.serverapp.strategy import Strategy

from fl_lowrank import defaults
from fl_lowrank import feedback as feedbacks
from fl_lowrank.defaults import Preset
from fl_lowrank.errors import SettingError
from fl_lowrank.feedback import ByName, Feedback
from fl_lowrank.feedback_state.create import (
    MemoryMode,
    choose_state_folder,
    parse_memory_mode,
)
from fl_lowrank.feedback_state.update_statistics import NormLimit
from fl_lowrank.parsing import values
from fl_lowrank.parsing.names import split_names
from fl_lowrank.parsing.rules import resolve_auto
from fl_lowrank.parsing.scheduled import Scheduled, parse_scheduled
from fl_lowrank.types import Compressor

from .inner import traits
from .precision.auto_rules import parse_auto
from .precision.downlink_setting import parse_downlink
from .precision.uplink import Uplink

if TYPE_CHECKING:
    from .moments import Moments

#: Selects arrays: by name patterns, or by indices if the arrays have no names.
ArraySelection: TypeAlias = str | int | Iterable[str | int]
#: The default uplink under client-side clipping; it cannot lengthen an update.
_CLIPPED_UPLINK = "*: topk(fraction=0.3)"


class _Default(str):
    """A default argument, which differs by its type from the same explicit value."""


#: The defaults that the signatures of all wrappers show. The strategy may replace the
#: first two, unless the user has passed them.
DEFAULT_FEEDBACK: str = _Default("ef")
DEFAULT_WEIGHT_KEY: str = _Default("num-examples")
DEFAULT_PRESET = "default"
DEFAULT_SCALE_KEY = "lr"
DEFAULT_NODE_TIMEOUT = 600.0
DEFAULT_MAX_NORM = 1000.0


@dataclass
class Settings:
    """The validated settings of a run; `Compressed` documents each of them.

    Attributes
    ----------
    who : str
        Name of the wrapper, for log and error messages.
    uplink : Uplink, optional
        The compressor together with ``exact`` and ``personal``. None leaves all
        messages unchanged.
    downlink : Scheduled, optional
        The compressor of the global model. None sends the model uncompressed.
    auto_uplink : bool
        Whether the uplink is a bare ``"auto"``, whatever the strategy has made of that.
    auto_downlink : bool
        Whether the downlink is ``"auto"``, which sends tiny models uncompressed.
    has_default_downlink : bool
        Whether the library has chosen the downlink's compressor, and may change it.
    seed : int, optional
        None lets `Run` draw the seed of client sampling.
    replays : bool, optional
        None for ``"auto"``, which `Run` resolves.
    has_server_optimizer, is_private : bool
        Whether the strategy amplifies updates, and provides differential privacy.
    has_adaptive_optimizer : bool
        Whether the server optimizer is FedAdam or a relative.
    has_clipping_defaults : bool
        Whether a default has been replaced, because clients clip their updates.
    preset_name : str
        A key of `PRESETS`.
    is_clipped : bool
        Whether the strategy relies on client-side clipping.
    variates_downlink : Scheduled, optional
        What replaces a default downlink once the messages show control variates.
    """

    who: str
    uplink: Uplink | None
    feedback: Feedback
    downlink: Scheduled | None
    auto_uplink: bool
    auto_downlink: bool
    has_default_downlink: bool
    scale_key: str
    linear: bool
    seed: int | None
    node_timeout: float
    checkpoint: Path | None
    resume: Path | None
    memory: MemoryMode
    memory_dir: Path | None
    evict_after: int | None
    max_norm: float | None
    moments: Moments | None
    registration: bool
    replays: bool | None
    has_server_optimizer: bool
    has_adaptive_optimizer: bool
    is_private: bool
    has_clipping_defaults: bool
    preset_name: str = DEFAULT_PRESET
    is_clipped: bool = False
    variates_downlink: Scheduled | None = None

    def __setstate__(self, state: dict[str, Any]) -> None:
        uplink = state["uplink"]
        # Releases before 0.13 did not store this field.
        self.auto_uplink = state["has_clipping_defaults"] or (
            uplink is not None and uplink.is_default
        )
        vars(self).update(state)

    @classmethod
    def parse(
        cls,
        who: str,
        strategy: Strategy | None,
        *,
        uplink: str | Compressor | Uplink | None,
        feedback: str | Feedback | None,
        downlink: str | Compressor | Scheduled | bool | None,
        preset: str,
        exact: ArraySelection,
        personal: ArraySelection,
        scale_key: str,
        seed: int | None,
        node_timeout: float,
        checkpoint: str | Path | None,
        resume: str | Path | None,
        memory: str,
        memory_dir: str | Path | None,
        evict_after: int | None,
        max_norm: float | None,
        moments: bool | Moments | None,
        registration: bool,
        replays: bool | str | None,
        weight_key: str = DEFAULT_WEIGHT_KEY,
        linear: bool | None = None,
        wraps_grid: bool = False,
    ) -> Self:
        """Parse the arguments of a wrapper. Numbers and flags may be strings.

        The default compressors depend on ``strategy``, which is None if unknown.
        Values that were read from a wrapper's attributes are accepted too. With
        ``wraps_grid``, the app's own loop receives each reply.

        Raises
        ------
        SpecError, SettingError
            If a setting is invalid, or cannot work with the strategy.
        """
        # The strategy decides what the defaults stand for.
        text = uplink.auto_text if isinstance(uplink, Uplink) else uplink
        auto_uplink = defaults.is_auto(text)
        has_clipping_defaults = False
        is_clipped = traits.is_or_wraps(strategy, traits.CLIPPED_BY_CLIENTS)
        if is_clipped and isinstance(uplink, str):
            safe = resolve_auto(uplink, _CLIPPED_UPLINK)
            has_clipping_defaults = safe is not None
            uplink = safe or uplink
        if is_clipped and isinstance(feedback, _Default) and uplink is not None:
            feedback = "plain"  # a residual could exceed the clipping norm
            has_clipping_defaults = True
        if not isinstance(feedback, Feedback):
            feedback = feedbacks.named(feedback)
        if isinstance(weight_key, _Default):
            weight_key = traits.weight_key(strategy)
        preset = str(preset).strip().lower()
        selected = _select_preset(who, preset, strategy, feedback)

        # The strategy also decides whether the server needs each client's own update.
        linear, mode = _select_aggregation(
            None if wraps_grid else strategy, linear, parse_memory_mode(memory)
        )
        file = values.parse_path(checkpoint)
        folder = values.parse_path(memory_dir)
        if feedback.has_share or folder is not None:
            folder = choose_state_folder(mode, folder, file)

        max_norm = values.parse_optional(values.parse_float, who, "max_norm", max_norm)
        NormLimit(max_norm)  # validates the range
        uplink = _parse_uplink(uplink, selected, weight_key, exact, personal)
        if isinstance(downlink, Scheduled):
            downlink = str(downlink)
        downlink_spec, variates_downlink = parse_downlink(downlink, uplink, selected)
        settings = cls(
            who=who,
            uplink=uplink,
            feedback=feedback,
            downlink=downlink_spec,
            auto_uplink=auto_uplink,
            auto_downlink=defaults.is_auto(downlink),
            has_default_downlink=variates_downlink is not None,
            scale_key=scale_key,
            linear=linear,
            seed=values.parse_optional(values.parse_int, who, "seed", seed),
            node_timeout=values.parse_float(who, "node_timeout", node_timeout, least=0),
            checkpoint=file,
            resume=values.parse_path(resume),
            memory=mode,
            memory_dir=folder,
            evict_after=values.parse_optional(
                values.parse_int, who, "evict_after", evict_after, least=1
            ),
            max_norm=max_norm,
            moments=_parse_moments(who, moments, uplink),
            registration=values.parse_bool(who, "registration", registration),
            replays=_parse_replays(who, replays),
            has_server_optimizer=traits.has_server_optimizer(strategy),
            has_adaptive_optimizer=traits.has_adaptive_optimizer(strategy),
            is_private=traits.is_or_wraps(strategy, traits.PRIVATE),
            has_clipping_defaults=has_clipping_defaults,
            preset_name=preset,
            is_clipped=is_clipped,
            variates_downlink=variates_downlink,
        )
        settings._check_strategy(strategy, wraps_grid=wraps_grid)
        return settings

    def _check_strategy(self, strategy: Strategy | None, *, wraps_grid: bool) -> None:
        """Raise `SettingError` if the settings cannot work with the strategy."""
        if self.uplink is None:
            return
        per_node = self.memory == "per-node"
        if wraps_grid and not per_node:
            traits.check_individual_updates(
                "a loop over a CompressedGrid", self.feedback
            )
        if strategy is None:
            return
        for codec in self.uplink.codecs:
            traits.check_clipping(strategy, self.feedback, codec)
        traits.check_compatible(
            strategy, self.feedback, linear=self.linear, per_node=per_node
        )
        if self.moments is not None:
            averages = traits.is_linear(strategy) if wraps_grid else self.linear
            traits.check_moments(strategy, linear=averages)

    @property
    def has_default_node_timeout(self) -> bool:
        """Whether ``node_timeout`` has its default, so the user has set no limit."""
        return self.node_timeout == DEFAULT_NODE_TIMEOUT

    @property
    def compressor_seed(self) -> int:
        """The seed of the compressors' random numbers, from which clients get keys."""
        return 0 if self.seed is None else self.seed

    def describe_uplink(self) -> str:
        """Return the uplink for the log: a preset by its name."""
        uplink = self.uplink
        if uplink is None:
            return "uncompressed"
        if not uplink.is_default:
            return str(uplink.codec)
        preset = self._describe_preset()
        if defaults.is_auto(uplink.auto_text):
            return preset
        return f"{' '.join(uplink.auto_text.split())}, with {preset}"

    def describe_downlink(self) -> str:
        """Return the downlink for the log: a preset by its name."""
        if self.downlink is None:
            return "uncompressed"
        return self._describe_preset() if self.auto_downlink else str(self.downlink)

    def _describe_preset(self) -> str:
        note = " for a server optimizer" if self.has_server_optimizer else ""
        return f'preset "{self.preset_name}"{note}'

    def with_uplink(self, **changes: Any) -> Self:
        """Return a copy in which some fields of the `Uplink` are replaced."""
        if self.uplink is None:
            return replace(self)
        return replace(self, uplink=replace(self.uplink, **changes))


def _select_aggregation(
    strategy: Strategy | None, linear: bool | None, memory: MemoryMode
) -> tuple[bool, MemoryMode]:
    """Return the values of ``linear`` and ``memory`` for whoever gets the replies."""
    if strategy is None:  # a loop of the app, which gets each reply
        return False, memory
    if traits.is_legacy(strategy):
        return False, "per-node"
    if linear is None:
        linear = traits.is_linear(strategy)
    if traits.overrides_start(strategy):  # its loop runs over a CompressedGrid
        return linear, "per-node"
    return linear, memory


def _parse_uplink(
    given: str | Compressor | Uplink | None,
    preset: Preset,
    weight_key: str,
    exact: ArraySelection,
    personal: ArraySelection,
) -> Uplink | None:
    """Parse the setting ``uplink``; return None if messages are to stay unchanged."""
    if isinstance(given, Uplink):
        return given
    if given is None or values.is_none(given, empty=False):
        return None
    default = parse_auto(given, preset.uplink) if isinstance(given, str) else None
    return Uplink(
        default or parse_scheduled(given),
        weight_key,
        exact=_parse_patterns(exact),
        personal=_parse_patterns(personal),
        is_default=default is not None,
        preset=preset,
        auto_text=str(given),
    )


def _select_preset(who: str, name: str, strategy: object, feedback: Feedback) -> Preset:
    """Return a preset, with its spec strings for the strategy and error feedback."""
    preset = defaults.PRESETS.get(name)
    if preset is None:
        names = " or ".join(f'preset="{known}"' for known in defaults.PRESETS)
        msg = (
            f"{who}: expected {names}, found {name!r}; pass spec strings as uplink= "
            "and downlink="
        )
        raise SettingError(msg)
    if traits.has_server_optimizer(strategy):
        protections = preset.protections
        return preset.with_specs(
            *protections.with_server_optimizer,
            switched_on=protections.switched_on_with_optimizer,
        )
    methods = (
        dict(feedback.rules).values() if isinstance(feedback, ByName) else [feedback]
    )
    if not all(method.has_memory for method in methods):
        # Without a residual, no error is delivered later, so the target stays tight.
        uplink = preset.protections.uplink_without_feedback
        return preset.with_specs(uplink, preset.downlink)
    return preset


def _parse_replays(who: str, given: bool | str | None) -> bool | None:
    """Parse the setting ``replays``; return None for ``"auto"``."""
    if given is None or defaults.is_auto(given):
        return None
    return values.parse_bool(who, "replays", given)


def _parse_moments(
    who: str, given: bool | Moments | None, uplink: Uplink | None
) -> Moments | None:
    """Parse the setting ``moments``: True selects `COMPACT`, and None disables it.

    Raises
    ------
    SettingError
        If moments are enabled without an uplink, so that clients get no requests.
    """
    if given is None:
        return None
    from fl_lowrank.research.moments.settings import COMPACT, Moments

    if not isinstance(given, Moments):
        is_on = values.parse_optional(values.parse_bool, who, "moments", given)
        given = COMPACT if is_on else None
    if given is not None and uplink is None:
        msg = (
            f"{who}: moments cannot be exchanged: uplink=None leaves all messages "
            'untouched; use uplink="identity()"'
        )
        raise SettingError(msg)
    return given


def _parse_patterns(selection: ArraySelection | None) -> tuple[str, ...]:
    """Convert a selection of arrays to name patterns; an index becomes its digits."""
    if isinstance(selection, int | Integral):
        return (str(selection),)
    if selection is None or isinstance(selection, str):
        return split_names(selection)
    return split_names(list(selection))
