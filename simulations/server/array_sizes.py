"""The bytes of each array in the clients' replies, read from the encoded messages."""

from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress

from flwr.app import ArrayRecord, Message

from fl_lowrank.errors import CompressionError
from fl_lowrank.flower.coalescing import find_tied_arrays
from fl_lowrank.flower.sent_model import SentModel
from fl_lowrank.model.codec import read_sizes
from fl_lowrank.plan.facts import Patterns
from fl_lowrank.wire.requests import STYPE, Reply


def array_sizes(
    sent: ArrayRecord, exact: Iterable[str], replies: Iterable[Message]
) -> dict[str, int]:
    """Sum the bytes of each array over the replies of a round.

    Nothing is decoded, so this takes microseconds per array. Error replies, unreadable
    replies, unchanged arrays and each reply's envelope (about 100 bytes) are not
    counted. `exact` lists name patterns of additional arrays that are sent losslessly.
    The keys of the result are those of `merge_groups`.
    """
    model = SentModel({"arrays": sent}, Patterns(tuple(exact)))
    total: Counter[tuple[str, ...]] = Counter()
    for message in replies:
        if not message.has_error():
            with suppress(CompressionError):
                total.update(_sizes_in(message, model))
    return merge_groups(total)


def merge_groups(sizes: Mapping[tuple[str, ...], int]) -> dict[str, int]:
    """Merge the sizes of array groups that overlap.

    A message may encode several arrays as one vector, and another message may group
    them differently, as `budget` does. `sizes` maps the array names of each group to
    its bytes. Each key of the result lists the names of a merged group, separated by
    commas; no array appears in two keys.
    """
    found: list[tuple[dict[str, None], int]] = []
    for names, size in sizes.items():
        group = dict.fromkeys(names)
        for other in [other for other in found if other[0].keys() & group.keys()]:
            found.remove(other)
            group, size = other[0] | group, size + other[1]
        found.append((group, size))
    return {", ".join(group): size for group, size in found}


def _sizes_in(message: Message, model: SentModel) -> dict[tuple[str, ...], int]:
    sizes: dict[tuple[str, ...], int] = {}
    for record in message.content.array_records.values():
        tied = find_tied_arrays(record)
        for name, array in record.items():
            if name in tied:  # a tied array is sent once, under its first name
                sizes[tied[name], name] = 0
                continue
            if array.stype != STYPE:
                sizes[name,] = len(array.data)
                continue
            reply = Reply.unpack(array.data)
            parts = model.reply_layout(reply)
            sizes |= read_sizes(reply.lossy, tuple(parts.lossy))
            sizes |= read_sizes(reply.exact, tuple(parts.exact))
    return sizes
