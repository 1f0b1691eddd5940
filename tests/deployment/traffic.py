"""Compares the bytes on a node's socket with those in the ledger."""

from collections.abc import Sequence
from dataclasses import dataclass

from fl_lowrank.strategies.ledger import Ledger
from fl_lowrank.wire.requests import Reply

#: Flower's maximum overhead per coalesced request and reply, uplink plus downlink.
MAX_OVERHEAD_PER_EXCHANGE = 16_000
#: Flower's maximum overhead per second, from heartbeats and a poll every 3 s.
MAX_OVERHEAD_PER_SECOND = 600


@dataclass(frozen=True)
class Traffic:
    """Bytes that have passed a node's relay so far, and when that was."""

    up: int
    down: int
    seconds: float

    def since(self, before: Traffic) -> Traffic:
        return Traffic(
            self.up - before.up, self.down - before.down, self.seconds - before.seconds
        )


def check_traffic(
    traffic: Traffic,
    ledger: Ledger,
    client: str,
    replies: Sequence[Reply],
    *,
    after_round: int,
) -> str:
    """Compare a node's socket traffic with the ledger, and return a summary.

    The socket carries the ledger's bytes plus Flower's bounded overhead. Coalesced
    messages omit the arrays' headers, so only the models' entries are certain to pass.
    A checkpoint's ledger has only totals per round. All nodes download the same amount,
    which counts after round ``after_round``. The node's upload is that of ``replies``.
    """
    up, number = sum(len(reply.pack()) for reply in replies), len(replies)
    downloads = [
        sums.size_bytes / sums.num_messages
        for (round_, direction, _), sums in ledger.totals.items()
        if direction == "down" and round_ > after_round
    ]
    first = ledger.totals[1, "down", "train"]  # its dense size is that of the entries
    down, entries = sum(downloads), first.dense_bytes / first.num_messages
    overhead_up, overhead_down = traffic.up - up, traffic.down - down
    summary = (
        f"{client}, {number} replies in {traffic.seconds:.0f} s: ledger {up} bytes up "
        f"and {down:.0f} down; overhead {overhead_up} and {overhead_down:.0f}"
    )
    assert overhead_up > 0, summary
    assert traffic.down > len(downloads) * entries, summary
    limit = (
        MAX_OVERHEAD_PER_EXCHANGE * number + MAX_OVERHEAD_PER_SECOND * traffic.seconds
    )
    assert overhead_up + overhead_down < limit, summary
    return summary
