"""Counts the bytes of a run's messages, and computes its compression ratios."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from flwr.app import Message

from fl_lowrank.compat.checkpoints import upgrade_ledger
from fl_lowrank.flower.coalescing import unique_array_data
from fl_lowrank.flower.socket_bytes import estimate_socket_bytes
from fl_lowrank.plan.costs import ArrayCost
from fl_lowrank.plan.rules import Mode, Reason

from ..reporting.formatting import NetworkTraffic, format_failed_summary, format_summary
from .envelopes import estimate_envelopes
from .rows import (
    DIRECTIONS,
    PURPOSES,
    Breakdown,
    Direction,
    Entry,
    Kind,
    MessageContext,
    Purpose,
    Totals,
)
from .storage import (
    ROUND_TABLES,
    load_breakdown,
    load_counts,
    save_breakdown,
    save_counts,
)
from .usage import Usage
from .value_sizes import measure_content

_ZERO_TOTALS = Totals()
_CLIENT_STATES = "limited in their bytes", "excluded"
_UNEVALUATED = (
    ". {} of the rounds had no evaluation by clients, because download limits left "
    "some models too far behind; ledger.usage() shows whose, and the limits to set"
)


@dataclass
class Ledger:
    """Communication cost of a run, by round, client, direction and purpose.

    Use `round` or `rounds` for the metrics of each round, and `summary` for the totals
    and compression ratios of the run. `arrays` tells how each array was sent, and why,
    and `usage` what each client has sent and received.

    Sizes are the measured sizes of the arrays in the messages, including fl-lowrank's
    headers. Metrics and config values count in `summary` and `compute_ratio`, and
    `count_values` lists them. `summary` counts whole messages, as ``fl-lowrank
    compare`` does. Flower's overhead on the network is estimated separately.

    Unlike the arrays that the server stores, the ledger grows with the run's length.

    Attributes
    ----------
    entries : list of Entry
        One entry per message since the server was started. Checkpoints store only the
        totals, because writing all entries would slow down every further round.
    seconds, dropped, gradients, moments, errors : dict
        Per round: encoding and decoding times, number of rejected replies, gradients
        computed for importance weights, bytes of optimizer moments, and the sum and
        count of the updates' compression errors.
    totals : dict
        Sums over all messages of a round, direction and purpose.
    clients : dict
        Keys of all clients that were sent a model.
    by_client : Usage
        The sums behind `usage`.

    Examples
    --------
    >>> ledger = Ledger([Entry(1, "partition-0", "up", "train", 40, 4000)])
    >>> ledger.bytes_of(direction="up")
    40
    >>> ledger.round(1)["bytes_up_dense"]
    4000
    """

    entries: list[Entry] = field(default_factory=list)
    seconds: dict[int, dict[str, float]] = field(default_factory=dict)
    dropped: dict[int, int] = field(default_factory=dict)
    gradients: dict[int, int] = field(default_factory=dict)
    moments: dict[int, dict[str, int]] = field(default_factory=dict)
    errors: dict[int, tuple[float, int]] = field(default_factory=dict)
    totals: dict[Kind, Totals] = field(default_factory=dict)
    clients: dict[str, None] = field(default_factory=dict)
    by_client: Usage = field(default_factory=Usage, init=False, repr=False)
    _breakdown: Breakdown = field(default_factory=Breakdown, init=False)
    #: Bytes sent and uncompressed bytes, of each direction.
    _sent: Counter[Direction] = field(default_factory=Counter, init=False, repr=False)
    _dense: Counter[Direction] = field(default_factory=Counter, init=False, repr=False)
    #: Index in ``entries`` of the last reply, by client and purpose.
    _last: dict[tuple[str, Purpose], int] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    def __post_init__(self) -> None:
        for (_, direction, _), sums in self.totals.items():
            self._sent[direction] += sums.size_bytes
            self._dense[direction] += sums.dense_bytes
        for direction in DIRECTIONS:
            moments = (
                sizes.get(f"{direction}_dense", 0) for sizes in self.moments.values()
            )
            self._dense[direction] += sum(moments)
        given, self.entries = self.entries, []
        for entry in given:
            self.add(entry)

    def add(self, entry: Entry) -> None:
        """Append an entry and add it to the totals."""
        if entry.direction == "up":
            self._last[entry.client, entry.purpose] = len(self.entries)
        self.entries.append(entry)
        self.by_client.add(entry)
        # A node may be asked for its parameters before it has told its client key.
        if entry.purpose == "train" or (entry.direction == "down" and entry.size_bytes):
            self.clients[entry.client] = None
        kind = entry.round, entry.direction, entry.purpose
        old = self.totals.get(kind, _ZERO_TOTALS)
        # A reply without arrays would also be empty without compression.
        dense = entry.dense_bytes if entry.size_bytes else 0
        self._sent[entry.direction] += entry.size_bytes
        self._dense[entry.direction] += dense
        self.totals[kind] = Totals(
            old.num_messages + 1,
            old.size_bytes + entry.size_bytes,
            old.dense_bytes + dense,
            old.socket_up + entry.socket_up,
            old.socket_down + entry.socket_down,
        )

    def plain(self) -> dict[str, Any]:
        """Return the totals as a state dict for a checkpoint."""
        tables = {name: getattr(self, name) for name in ROUND_TABLES}
        counts = save_counts(self.clients, self.totals, tables)
        return counts | save_breakdown(self._breakdown) | self.by_client.state_dict()

    @classmethod
    def resumed(cls, plain: Mapping[str, Any]) -> Ledger:
        """Restore a ledger from the state dict of any release."""
        plain = upgrade_ledger(plain)
        ledger = cls(**load_counts(plain))
        ledger._breakdown = load_breakdown(plain)
        ledger.by_client.load_state_dict(plain)
        return ledger

    def note(
        self,
        message: Message,
        direction: Direction,
        about: MessageContext,
        dense_bytes: int,
        dense_sizes: Mapping[str, int] | None = None,
    ) -> Entry:
        """Record a message as its sender wrote it, and return its entry.

        ``dense_bytes`` is the uncompressed size of its arrays, and ``dense_sizes`` that
        of each array. A message that plain Flower would not send has no such sizes.
        """
        content = message.content if message.has_content() else None
        size_bytes = 0
        if content is not None:
            for record in content.array_records.values():
                size_bytes += sum(map(len, unique_array_data(record)))
        socket_up, socket_down = estimate_socket_bytes(
            content, direction, coalesced=about.capabilities.coalesced
        )
        entry = Entry(
            about.round,
            about.client,
            direction,
            about.purpose,
            size_bytes,
            dense_bytes,
            socket_up,
            socket_down,
        )
        self.add(entry)
        if content is not None:
            self._breakdown.add_values(direction, measure_content(content))
            self.add_envelopes(estimate_envelopes(content, direction, dense_sizes))
        return entry

    def add_envelopes(self, envelopes: Mapping[str, int]) -> None:
        """Count the bytes of messages beside their arrays and values."""
        self._breakdown.envelopes.update(envelopes)

    def note_values(self, direction: Direction, sizes: Counter[str]) -> None:
        """Record a message without arrays that belongs to no round, such as a query."""
        self._breakdown.add_values(direction, sizes)
        self._breakdown.without_entry[direction] += sizes.total()

    def correct(self, about: MessageContext, dense_bytes: int) -> None:
        """Set the uncompressed size of a client's last reply, once it is parsed."""
        i = self._last[about.client, about.purpose]
        entry = self.entries[i]
        self.entries[i] = replace(entry, dense_bytes=dense_bytes)
        kind = entry.round, entry.direction, entry.purpose
        sums = self.totals[kind]
        counted = entry.dense_bytes if entry.size_bytes else 0
        dense = sums.dense_bytes + dense_bytes - counted
        self.totals[kind] = sums._replace(dense_bytes=dense)
        self._dense[entry.direction] += dense - sums.dense_bytes

    def add_arrays(self, direction: Direction, costs: Iterable[ArrayCost]) -> None:
        """Attribute the bytes of a message that `note` has counted to its arrays."""
        self._breakdown.add_arrays(direction, costs)

    def add_seconds(self, round_: int, what: str, seconds: float) -> None:
        """Add encoding time (summed over all clients) or decoding time to a round."""
        times = self.seconds.setdefault(round_, {})
        times[what] = times.get(what, 0.0) + seconds

    def add_error(self, round_: int, nmse: float) -> None:
        """Record the normalized squared error (NMSE) of one compressed update."""
        total, count = self.errors.get(round_, (0.0, 0))
        self.errors[round_] = total + nmse, count + 1

    def error(self, round_: int) -> float:
        """Return the mean NMSE of a round's updates, or 0 if none was reported."""
        total, count = self.errors.get(round_, (0.0, 0))
        return total / max(count, 1)

    def add_gradients(self, round_: int, count: int) -> None:
        """Count gradients that a client computed for importance weights."""
        self.gradients[round_] = self.gradients.get(round_, 0) + count

    def add_moments(
        self, round_: int, direction: Direction, size: int = 0, *, dense: int = 0
    ) -> None:
        """Record the bytes that optimizer moments take in a message.

        ``dense`` is their uncompressed size, which `Entry.dense_bytes` does not
        include.
        """
        sizes = self.moments.setdefault(round_, {})
        self._dense[direction] += dense
        sizes[direction] = sizes.get(direction, 0) + size
        sizes[f"{direction}_dense"] = sizes.get(f"{direction}_dense", 0) + dense

    def add_dropped(self, round_: int) -> None:
        """Count a rejected reply."""
        self.dropped[round_] = self.dropped.get(round_, 0) + 1

    def bytes_of(
        self,
        round_: int | None = None,
        direction: Direction | None = None,
        purpose: Purpose | None = None,
    ) -> int:
        """Return the total bytes of the matching messages; ``None`` matches all."""
        wanted = round_, direction, purpose
        return sum(
            sums.size_bytes
            for kind, sums in self.totals.items()
            if all(w in (None, k) for w, k in zip(wanted, kind, strict=True))
        )

    def round(self, round_: int) -> dict[str, int | float]:
        """Return the communication metrics of one round.

        All values are totals over the clients of the round, unless stated otherwise.
        The uplink compression ratio is ``bytes_up_dense / bytes_up``; the downlink
        ratio is ``bytes_down_dense / (bytes_down + bytes_down_evaluate)``.

        Returns
        -------
        round : int
            Number of the round.
        bytes_up : int
            Bytes of the arrays in training replies (client to server).
        bytes_down : int
            Bytes of the arrays in training messages (server to client), and in calls
            that a legacy app makes itself.
        bytes_down_evaluate : int
            Bytes of the arrays in evaluation messages, and in others such as queries.
        bytes_up_evaluate : int
            Bytes of the arrays in evaluation replies, and in other and late replies.
        bytes_up_dense : int
            Uncompressed size of the training replies.
        bytes_down_dense : int
            Uncompressed size of all downlink messages, for training and evaluation.
        bytes_up_socket : int
            Estimated uplink network traffic of a deployment, including Flower's
            overhead.
        bytes_down_socket : int
            Estimated downlink network traffic of a deployment, including Flower's
            overhead.
        encode_seconds : float
            Time that the clients spent encoding updates.
        decode_seconds : float
            Time that the server spent decoding updates.
        extra_gradients : int
            Number of gradients that clients computed for importance weights.
        num_replies : int
            Number of training replies received.
        dropped : int
            Number of replies that were rejected as unusable.
        nmse : float
            Normalized squared error of the compressed updates, averaged over the
            clients. It may exceed 1. Absent for lossless updates. With differential
            privacy or clipped updates, only ``waterfill`` reports it.
        bytes_up_moments : int
            The part of ``bytes_up`` that carries optimizer moments. This key and the
            next three are present only if moments are exchanged.
        bytes_down_moments : int
            The part of ``bytes_down`` that carries optimizer moments.
        bytes_up_dense_moments : int
            Uncompressed size of the uplink moments; part of ``bytes_up_dense``.
        bytes_down_dense_moments : int
            Uncompressed size of the downlink moments; part of ``bytes_down_dense``.
        """
        times, moments = self.seconds.get(round_, {}), self.moments.get(round_, {})
        sums = {
            (direction, purpose): self.totals.get(
                (round_, direction, purpose), _ZERO_TOTALS
            )
            for direction in DIRECTIONS
            for purpose in PURPOSES
        }
        replies = sums["up", "train"]
        dense_down = sum(sums["down", purpose].dense_bytes for purpose in PURPOSES)
        metrics: dict[str, int | float] = {
            "round": round_,
            "bytes_up": replies.size_bytes,
            "bytes_down": sums["down", "train"].size_bytes,
            "bytes_down_evaluate": sums["down", "evaluate"].size_bytes,
            "bytes_up_evaluate": sums["up", "evaluate"].size_bytes,
            "bytes_up_dense": replies.dense_bytes + moments.get("up_dense", 0),
            "bytes_down_dense": dense_down + moments.get("down_dense", 0),
            "bytes_up_socket": sum(s.socket_up for s in sums.values()),
            "bytes_down_socket": sum(s.socket_down for s in sums.values()),
            "encode_seconds": times.get("encode", 0.0),
            "decode_seconds": times.get("decode", 0.0),
            "extra_gradients": self.gradients.get(round_, 0),
            "num_replies": replies.num_messages,
            "dropped": self.dropped.get(round_, 0),
        }
        if round_ in self.errors:
            metrics["nmse"] = self.error(round_)
        for key, size in moments.items():
            metrics[f"bytes_{key}_moments"] = size
        return metrics

    def rounds(self) -> list[dict[str, int | float]]:
        """Return the metrics of every round, in order; see `round`."""
        return [self.round(r) for r in sorted({round_ for round_, _, _ in self.totals})]

    def usage(self) -> list[dict[str, Any]]:
        """Return the traffic of each client, including that before a resume.

        A checkpoint of release 0.22 has no sums for each client, and one of 0.23 no
        counts of updates, so a run that resumes it counts from there.

        Returns
        -------
        client : str
            The client's key, such as ``"partition-3"``.
        status : str
            ``"unlimited"``, ``"limited"`` or ``"excluded"``.
        reason : str
            Why it is excluded, or that its model has lagged too far behind to
            evaluate with its present download limit; empty otherwise.
        advised_upload_limit, advised_download_limit : int
            The limits that such a client needs; 0 where no change is needed.
        updates, cut_updates : int
            Number of its accepted updates, and of those that its limit has cut. They
            were encoded by ``budget`` instead of the run's compressor.
        rounds : int
            Number of rounds in which it was sent a message.
        bytes_up, bytes_down : int
            Bytes of the arrays that it has sent and received, for any purpose.
        upload_limit, download_limit : int
            Its limits in bytes per round; 0 if it has none.
        largest_up, largest_down : int
            Bytes of its largest round in each direction, without whole models.
        exempt_up, exempt_down : int
            The part of its bytes that are whole models, which its limits do not cover.
        socket_up, socket_down : int
            Its estimated network traffic, including Flower's overhead.
        """
        return list(map(self.by_client.build_row, self.by_client.list_clients()))

    def arrays(self) -> list[dict[str, Any]]:
        """Return how each array was sent in each direction, and why; costliest first.

        An array has one row for each plan that it had during the run. Arrays that are
        coded jointly share their bytes in proportion to their sizes. The rows of a
        direction add up to its total. Reasons that are guessed from an array's values
        may change between releases, but never override a guarantee.

        Returns
        -------
        array : str
            Name of the array; its index in the legacy API. Empty in the row of the
            headers and other overhead.
        direction : str
            ``"up"`` or ``"down"``.
        bytes : int
            Bytes that were sent for the array, over all rounds and clients.
        bytes_dense : int
            Uncompressed size of the array in the same messages.
        mode : str
            How the array was sent, such as ``"compressed"`` or ``"exact"``.
        reason : str
            Why the array has that mode, such as ``"pruned"``.
        explanation : str
            The cause, in words.
        setting : str
            What would change the mode; empty if nothing would.
        """
        rows, overhead = dict(self._breakdown.arrays), self._sent.copy()
        for (direction, *_), (size, _) in rows.items():
            overhead[direction] -= size
        for direction, size in overhead.items():
            rows[direction, "", Mode.EXACT, Reason.OVERHEAD, None] = size, 0
        by_cost = sorted(rows.items(), key=lambda row: -row[1][0])
        return [
            {
                "array": name,
                "direction": direction,
                "bytes": size,
                "bytes_dense": dense,
                "mode": str(mode),
                "reason": str(reason),
                "explanation": (cause or reason.rule).message,
                "setting": (cause or reason.rule).setting,
            }
            for (direction, name, mode, reason, cause), (size, dense) in by_cost
        ]

    def count_savings(self, direction: Direction) -> int:
        """Return the bytes that compression has saved in one direction."""
        return self._dense[direction] - self._sent[direction]

    def count_bytes(self, reason: Reason | None = None) -> int:
        """Return the bytes sent in both directions: all, or those with one reason."""
        if reason is None:
            return self.bytes_of()
        rows = self._breakdown.arrays.items()
        return sum(size for (*_, own, _), (size, _) in rows if own is reason)

    def count_values(self, direction: Direction) -> Counter[str]:
        """Return the bytes of the app's metrics and config values, by key.

        They are never compressed. Each key counts too, and a number takes 8 bytes.
        """
        rows = self._breakdown.values.items()
        return Counter({key: size for (own, key), size in rows if own == direction})

    def count_traffic(self, direction: Direction) -> tuple[int, int]:
        """Return the bytes of arrays, metrics and configs: sent, and uncompressed."""
        values = self.count_values(direction).total()
        return self._sent[direction] + values, self._dense[direction] + values

    def compute_ratio(self, direction: Direction) -> float:
        """Return the compression ratio of one direction; 1 without any traffic."""
        sent, dense = self.count_traffic(direction)
        return dense / sent if sent else 1.0

    def compute_array_ratio(self, direction: Direction) -> float:
        """Return `compute_ratio` without metrics and config values."""
        sent = self._sent[direction]
        return self._dense[direction] / sent if sent else 1.0

    def count_message_bytes(self, direction: Direction) -> tuple[int, int]:
        """Return the bytes of whole messages: as sent, and with plain Flower."""
        sent, dense = self.count_traffic(direction)
        envelopes = self._breakdown.envelopes
        return sent + envelopes[direction], dense + envelopes[f"plain {direction}"]

    def has_usable_reply(self) -> bool:
        """Return whether an update was accepted; without training, any reply."""
        counts = Counter[tuple[Direction, Purpose]]()
        for (_, direction, purpose), sums in self.totals.items():
            counts[direction, purpose] += sums.num_messages
        if counts["down", "train"] or counts["up", "train"]:
            return counts["up", "train"] > sum(self.dropped.values())
        return counts["up", "evaluate"] > 0

    def summary(self) -> str:
        """Return one line with the traffic and the compression ratios of the run."""
        up, down = map(self.count_message_bytes, DIRECTIONS)
        if self.totals and not self.has_usable_reply():
            text = format_failed_summary(up[0], down[0])
        else:
            text = format_summary(up, down, self._estimate_network_traffic())
        usage = self.by_client
        counts = usage.count_limited(), len(usage.excluded)
        for count, what in zip(counts, _CLIENT_STATES, strict=True):
            if count:
                text += f". {count} of {len(usage.list_clients())} clients were {what}"
        if usage.num_unevaluated:
            text += _UNEVALUATED.format(usage.num_unevaluated)
        return text

    def _estimate_network_traffic(self) -> NetworkTraffic:
        others, envelopes = self._breakdown.without_entry, self._breakdown.envelopes
        up = sum(t.socket_up for t in self.totals.values())
        down = sum(t.socket_down for t in self.totals.values())
        plain = envelopes["plain network"]
        if plain:  # unknown if the entries were added without their messages
            plain += sum(self.count_traffic(d)[1] for d in DIRECTIONS)
        return NetworkTraffic(
            up + others["up"] + envelopes["network up"],
            down + others["down"] + envelopes["network down"],
            plain,
        )
