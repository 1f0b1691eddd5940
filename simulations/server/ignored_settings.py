"""Find the settings that a user or a strategy names, but that a run ignores."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from flwr.app import Message

from fl_lowrank import feedback
from fl_lowrank.defaults import AUTO
from fl_lowrank.parsing import names

from ..config import LIMIT_KEYS, Settings
from ..data.partition import list_partitions_using
from ..settings.sources import is_source

#: The settings that clients read from a message's config, in exactly this spelling.
_SENT_SETTINGS = frozenset(("lr", "proximal-mu"))
_DECENTRALISED_SETTINGS = ("decentralised", "timeout", "out", "checkpoint")
#: For each setting that only some choices use: the key of the choice, and its values.
_USED_ONLY_WITH = {
    "alpha": ("partition", list_partitions_using("alpha")),
    "size-skew": ("partition", list_partitions_using("size-skew")),
    "classes-per-client": ("partition", list_partitions_using("classes-per-client")),
    "momentum": ("optimizer", ("sgd",)),
    "weight-decay": ("optimizer", ("sgd",)),
    "proximal-mu": ("strategy", ("fedprox",)),
    "server-lr": ("strategy", ("fedavgm", "diloco", "fedadam", "fedbuff")),
    "concurrency": ("strategy", ("fedbuff",)),
    "buffer-size": ("strategy", ("fedbuff",)),
}
_CLOCK_SETTINGS = ("speed-spread", "start-seconds", "mbit-up", "mbit-down")
_SERVER_STATE_SETTINGS = ("memory", "evict-after")
_COMPRESSION_SETTINGS = (
    *("feedback", "downlink", "preset", "initial-model", "max-norm"),
    *_SERVER_STATE_SETTINGS,
    *LIMIT_KEYS,
)


def find_ignored_settings(settings: Settings) -> dict[str, str]:
    """Return the keys that a run ignores, each with the words after "is ignored"."""
    config = settings.to_run_config()
    if settings.decentralised:
        keys = config.keys() - _DECENTRALISED_SETTINGS
        return dict.fromkeys(keys, "with decentralised, which has its own arguments")
    ignored = {
        key: f"unless {choice} is {' or '.join(values)}"
        for key, (choice, values) in _USED_ONLY_WITH.items()
        if config[choice] not in values
    }
    if settings.optimizer == "adamw":
        ignored["weight-decay"] += "; adamw always uses 0.01"
    if not is_source(settings.dataset):
        ignored["samples"] = "with a built-in dataset"
    if settings.local_steps:
        ignored["local-epochs"] = "unless local-steps is 0"
    if settings.fraction_evaluate and not settings.held_out:
        ignored["fraction-evaluate"] = "if held-out is 0"
    if settings.strategy == "fedbuff":
        ignored["fraction-train"] = "with fedbuff, which uses concurrency"
    if not any(settings.limits):
        ignored["limited-fraction"] = "unless upload-limit or download-limit applies"
    elif not settings.limited_fraction:
        ignored |= dict.fromkeys(LIMIT_KEYS, "if limited-fraction is 0")
    if not settings.client_speed:
        ignored |= dict.fromkeys(_CLOCK_SETTINGS, "unless client-speed is set")
    return ignored | _find_ignored_compression(settings)


def _find_ignored_compression(settings: Settings) -> dict[str, str]:
    if settings.uplink == "none":
        ignored = dict.fromkeys(_COMPRESSION_SETTINGS, "if uplink is none")
        if settings.strategy == "fedbuff":
            ignored["checkpoint"] = "with fedbuff if uplink is none"
        return ignored
    ignored = {}
    if not feedback.named(settings.feedback).has_share:
        condition = "unless the feedback keeps a state on the server, as ef21 does"
        ignored |= dict.fromkeys(_SERVER_STATE_SETTINGS, condition)
    if settings.sends_whole_models:
        ignored["initial-model"] = "unless the downlink is compressed"
    if settings.sends_whole_models and AUTO not in settings.uplink:
        ignored["preset"] = "unless the uplink is auto, or the downlink is compressed"
    return ignored


def list_ignored_flags(
    given: Mapping[str, Sequence[object]], runs: Iterable[Settings]
) -> Iterator[str]:
    """Yield a warning for each of the `given` settings that the runs ignore.

    A single value may be meant for only some rows of a comparison, as proximal-mu is
    for fedprox. Weight decay is not taken that way, because AdamW has one too.
    """
    ignored_by_run = [find_ignored_settings(settings) for settings in runs]
    for key, values in given.items():
        conditions = [ignored[key] for ignored in ignored_by_run if key in ignored]
        is_unused = len(conditions) == len(ignored_by_run)
        is_for_all_rows = len(values) > 1 or key == "weight-decay"
        if conditions and (is_unused or is_for_all_rows):
            yield f"Warning: --{key} is ignored {conditions[0]}."


def list_config_keys(messages: Iterable[Message]) -> set[str]:
    """Return the keys in the messages' configs, which may differ between clients."""
    return {key for x in messages for key in x.content.config_records.get("config", ())}


def explain_ignored_key(key: str) -> str | None:
    """Return a warning if a config key names a setting, but clients do not read it."""
    setting = names.find(key, Settings.declared())
    if setting is None or key in _SENT_SETTINGS:
        return None
    remedy = f"write {setting!r}" if setting in _SENT_SETTINGS else f"use --{setting}"
    return (
        f"the config key {key!r} is ignored, because clients take only the settings "
        f"'lr' and 'proximal-mu' from the strategy; {remedy} instead"
    )
