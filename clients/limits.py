"""Reads a device's byte limits, and refuses the messages that exceed them."""

from collections.abc import Callable, Mapping
from logging import INFO
from typing import NamedTuple

from flwr.app import Context, Message

from fl_lowrank.errors import SettingError
from fl_lowrank.flower.internals import count_array_bytes, is_secure_aggregation, log
from fl_lowrank.limits import (
    DOWNLOAD_KEY,
    UPLOAD_KEY,
    Excess,
    describe_excess,
    parse_limit,
)

from .storage.base import NODE_KEY
from .storage.node_config import list_own_items, list_values, normalize_key

_KEYS = UPLOAD_KEY, DOWNLOAD_KEY, NODE_KEY
_VERBS = "sent", "received"
#: Why a message exceeds a limit, if it has no request.
NOT_COMPRESSED = "the server has asked for no compression of this message"
_NOT_REGISTERED = (
    "the server does not know this limit, as with registration=False, and may send "
    "whole models"
)
_CHANGED = (
    "the node's limits have changed. A function for a limit must always return the "
    "same size for a node"
)

#: A size, None for no limit, or a function that returns either for a node's Context.
type LimitSetting = int | str | Callable[[Context], int | str | None] | None


def parse_limit_setting(name: str, setting: LimitSetting) -> LimitSetting:
    """Return a limit in bytes or None; a function is checked only when it is called."""
    return setting if callable(setting) else parse_limit(name, setting) or None


def read_limit(name: str, setting: LimitSetting, context: Context) -> int:
    """Return a node's limit in bytes; 0 for none.

    Raises
    ------
    SettingError
        If the limit is invalid. A function's failure counts as a bad node config, so
        that the node is excluded, and not taken for one without limits.
    """
    if not callable(setting):
        return parse_limit(name, setting)
    try:
        return parse_limit(f"the result of {name}", setting(context))
    except SettingError as error:
        raise SettingError(f"{Excess.INVALID}: {error}") from None
    except Exception as error:
        msg = (
            f"{Excess.INVALID}: {name}: expected a function that takes the Context and "
            f"returns a size or None, but it has raised {error!r:.200}"
        )
        raise SettingError(msg) from error


class Limits(NamedTuple):
    """The bytes of arrays that a device may send and receive per round; 0 for any."""

    upload: int = 0
    download: int = 0

    def apply_node_config(self, node_config: Mapping[str, object]) -> Limits:
        """Return the smaller ones of these limits and those in a node config.

        Raises
        ------
        SettingError
            If a value is invalid, or a key may be a misspelled limit.
        """
        try:
            for key, _ in list_own_items(node_config):
                if normalize_key(key) not in map(normalize_key, _KEYS):
                    msg = (
                        f"expected one of the keys {', '.join(_KEYS)}, found "
                        f"{key!r:.80}; correct or remove it"
                    )
                    raise SettingError(msg)
            of_node = [
                [parse_limit(key, value) for value in list_values(node_config, key)]
                for key in _KEYS[:2]
            ]
        except SettingError as error:
            raise SettingError(f"{Excess.INVALID}: {error}") from None
        pairs = zip(self, of_node, strict=True)
        return Limits(*(min(filter(None, [own, *x]), default=0) for own, x in pairs))

    def describe(self) -> dict[str, int]:
        """Return what a registration says about the limits."""
        limits = {UPLOAD_KEY: self.upload, DOWNLOAD_KEY: self.download}
        return {key: limit for key, limit in limits.items() if limit}

    def check_plain_message(self, message: Message) -> None:
        """Raise `SettingError` if a message without a request is too large."""
        if self.download and (size := count_array_bytes(message)) > self.download:
            text = describe_excess("down", self.download, size, NOT_COMPRESSED)
            raise SettingError(f"{Excess.TOO_LOW}: {text}")

    def check_registered(self, upload: int, download: int) -> None:
        """Raise `SettingError` if the server has registered other limits than these."""
        if [*map(float, self)] != [upload, download]:  # requests round large numbers
            raise SettingError(f"{Excess.UNKNOWN}: {_CHANGED}")

    def log_round(self, round_: int, sizes: Limits, earlier: Limits) -> None:
        """Log a round's bytes, given those of a message and of the ones before it."""
        parts = []
        for verb, limit, size, spent in zip(_VERBS, self, sizes, earlier, strict=True):
            is_exempt = 0 < limit < spent + size
            text = f"{verb} {spent if is_exempt else spent + size} bytes"
            text += f" (limit {limit})" if limit else " (no limit)"
            if is_exempt:
                text += f" and an exempt whole model of {size} bytes"
            parts.append(text)
        log(INFO, "CompressionMod: round %s: %s", round_, "; ".join(parts))

    def check_unregistered(self, model_bytes: int, *, is_masked: bool) -> None:
        """Raise `SettingError` if a server that ignores the limits may exceed them."""
        size = 2 * model_bytes  # for training and evaluation
        if 0 < self.download < size:
            text = describe_excess("down", self.download, size, _NOT_REGISTERED)
            raise SettingError(f"{Excess.UNKNOWN}: {text}")
        if is_masked:
            self.check_upload(size, "a reply to secure aggregation cannot be cut")

    def check_reply(self, reply: Message, cause: str, spent: int = 0) -> None:
        """Raise `SettingError` if a reply is too large, after ``spent`` other bytes."""
        if not self.upload or reply.has_error():
            return
        size = count_array_bytes(reply)
        if "fitres.status" in reply.content and is_secure_aggregation(reply.content):
            from fl_lowrank.legacy.masked import find_masked_tensors

            size += sum(map(len, find_masked_tensors(reply.content) or ()))
        self.check_upload(size, cause, spent)

    def check_upload(
        self, size: int, cause: str, spent: int = 0, usual: int = 0
    ) -> None:
        """Do the same for a size; ``usual`` is that of the weights without a limit."""
        if self.upload and size > max(self.upload - spent, 0):
            kind = Excess.TOO_LOW if size > self.upload else Excess.SPENT
            text = describe_excess("up", self.upload, spent + size, cause, usual)
            raise SettingError(f"{kind}: {text}")
