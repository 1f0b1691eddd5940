"""Keeps a strategy's changes to the train and evaluate configs across a restart.

Flower passes the same config object in every round, so ``config["lr"] /= 2`` lasts.
"""

from copy import deepcopy
from typing import Any

from flwr.app import ConfigRecord

from ..inner.plain_values import from_plain, to_plain


class ConfigChanges:
    """The entries of one config that a run has changed, added or removed in place.

    Unchanged entries are not stored, since they may be large or secret. None stands for
    a missing entry.

    Parameters
    ----------
    stored : list, optional
        What `state_dict` has returned before the restart.
    """

    def __init__(self, stored: list[Any] | None = None) -> None:
        rows = from_plain(stored or [])
        #: For each key, the caller's values from which the current value has followed.
        self._origins: dict[str, list[Any]] = {key: origins for key, origins, _ in rows}
        self._config: ConfigRecord | dict[str, Any] = {key: x for key, _, x in rows}

    def restore_and_track(self, config: ConfigRecord) -> None:
        """Apply the stored changes to the caller's config, and track further ones.

        An entry for which the caller passes a new value keeps that value.
        """
        given = _copy_entries(config)
        all_origins = {key: [value] for key, value in given.items()}
        for key, origins, value in self._list_changes():
            if any(_is_same(given.get(key), origin) for origin in origins):
                all_origins[key] = origins
                if value is None:
                    config.pop(key, None)
                else:
                    config[key] = value
            elif _is_same(given.get(key), value):  # as in a reused config object
                all_origins[key] = [*origins, given.get(key)]
        self._origins, self._config = all_origins, config

    def state_dict(self) -> Any:
        """Return the state for a checkpoint."""
        return to_plain(self._list_changes())

    def _list_changes(self) -> list[list[Any]]:
        """Return the key, the origins and the current value of each changed entry."""
        current = _copy_entries(self._config)
        changes = []
        for key in self._origins | current:
            origins, value = self._origins.get(key, [None]), current.get(key)
            if not all(_is_same(origin, value) for origin in origins):
                changes.append([key, origins, value])
        return changes


def _copy_entries(config: ConfigRecord | dict[str, Any]) -> dict[str, Any]:
    """Copy the entries that a ConfigRecord can hold; an app's dict may have others."""
    return {key: deepcopy(x) for key, x in config.items() if _is_config_value(x)}


def _is_config_value(value: object) -> bool:
    items = value if isinstance(value, list) else [value]
    return all(isinstance(item, int | float | str | bytes) for item in items)


def _is_same(a: object, b: object) -> bool:
    return a == b or repr(a) == repr(b)  # NaN does not equal itself
