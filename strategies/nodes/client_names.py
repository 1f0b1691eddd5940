"""Resolves the client names that a user passes to ``evict``."""

from collections.abc import Collection, Iterable

from fl_lowrank.errors import SettingError
from fl_lowrank.parsing import names

from .registry import ClientRegistry


def resolve_client_names(
    given: str | Iterable[object] | None, known: Collection[str]
) -> list[str]:
    """Return the client keys for the names that a user has passed.

    Parameters
    ----------
    given : str or iterable, optional
        Client keys, or comma-separated strings of keys. The number at the end of a key
        is enough if it is unique.
    known : collection of str
        Keys of all clients that the run has seen.

    Raises
    ------
    SettingError
        If the run has never seen a client of this name.
    """
    if isinstance(given, str):
        given = [given]
    if not given:
        return []
    wanted = []
    for text in map(str, given):
        if text in known:  # a key may itself contain a comma
            wanted.append(text)
        else:
            wanted += names.split_names(text)
    return list(dict.fromkeys(_resolve_name(text, known) for text in wanted))


def _resolve_name(text: str, known: Collection[str]) -> str:
    numbered = [key for key in known if key.rpartition("-")[2] == text]
    client = names.find(text, known)
    if client is None and len(numbered) == 1:
        client = numbered[0]
    if client is None:
        keys = sorted(known, key=ClientRegistry.sort_key)
        hint = f"its clients are {names.format_names(keys)}"
        if not keys:
            hint = "it has no clients yet, so resume from a checkpoint"
        msg = (
            f"Compressed: cannot evict {text!r}, which this run has never seen; {hint}"
        )
        raise SettingError(msg)
    return client
