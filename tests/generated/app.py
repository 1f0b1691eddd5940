"""The description of a generated app. Its ``repr`` can be pasted into a test."""

import math
import random
from dataclasses import dataclass, fields

#: Methods in which the server keeps an aggregated feedback state, with the fraction of
#: each message that is added to the client's shared vector.
SHARE_RATES = {
    "ef21": 1.0,
    "ef21sgdm(momentum=0.5)": 1.0,
    "efdiana(rate=0.25)": 0.25,
    "diana(rate=0.5)": 0.5,
    "dasha(rate=0.5)": 1.0,
}
OPTIMIZERS = ("FedAvgM", "FedAdam")
_FAULTS = ("lost reply", "late reply", "lost request", "crash")
#: The mishaps of a deployed client whose model arrives, or whose training ends, after
#: the deadline.
DELAYS = ("late model", "late training")
#: The mishaps after which the server has no reply in time.
LOSSES = (*_FAULTS, *DELAYS)
CRASHES = ("crash", "crash after reply")
#: The mishaps in which a client's node leaves, and another reports its key. After a
#: reconnection, that node has a new ID and the same state. A reused key marks a new
#: site, without state or initial arrays. An old clone has a copy of the state from one
#: round earlier. The former node is the last one that was replaced, with its own state.
NODE_CHANGES = ("reconnection", "reused key", "old clone", "former node")
MISHAPS = (
    *_FAULTS,
    *("restart", "restart before evaluation", "divergence"),
    *("repeated reply", "crash after reply", "eviction"),
    *NODE_CHANGES,
)
#: The mishaps that come from the app's own training, and that may strike all clients.
#: They change the course of a run, so only `properties.recovery` checks such apps.
TROUBLES = ("app error", "huge update", "non-finite update", "no examples")
#: The values of `App.own_models` with which no client can guess another model.
SECRET_MODELS = ("secret head", "groups", "turns")
#: The norm of clipped updates; less than that of any ordinary update of a matrix.
CLIPPING_NORM = 0.02
#: The values of `App.edit` with which the server abandons its training.
RESTARTS = "first model", "new weights"


class Literal:
    """A dataclass whose ``repr`` omits the fields that have their defaults."""

    def __repr__(self) -> str:
        values = ((field, getattr(self, field.name)) for field in fields(self))
        given = (f"{f.name}={value!r}" for f, value in values if value != f.default)
        return f"{type(self).__name__}({', '.join(given)})"


@dataclass(frozen=True, repr=False)
class ArraySpec(Literal):
    """One array of the model.

    Attributes
    ----------
    behavior, other : str
        What training does to the array; see `behaviors.BEHAVIORS`. ``other`` replaces
        ``behavior`` for the clients ``who`` in the rounds ``when``.
    start : str
        The initial values: ``usual`` for the behavior, ``zeros``, or ``infinite``.
    role : str
        ``weight``, or what sets the array apart. Its name: ``statistic``. A setting:
        ``exact``, ``personal``, ``uplink rule``, ``lossless rule``, ``downlink rule``.
        The replies: ``new`` if the initial model lacks it, ``flattened`` if clients
        return it as a vector. Its content: ``text``.
    """

    shape: tuple[int, ...] = (16, 16)
    dtype: str = "float32"
    behavior: str = "trained"
    other: str = "trained"
    who: str = "none"
    when: str = "always"
    start: str = "usual"
    role: str = "weight"

    @property
    def is_float(self) -> bool:
        return self.dtype.startswith(("float", "complex")) and self.role != "text"

    def select_behavior(self, client: int, round_: int) -> str:
        who = {
            "none": False,
            "first": client == 0,
            "others": client > 0,
            "odd": client % 2 == 1,
            "all": True,
        }
        when = {
            "always": True,
            "from 3": round_ >= 3,
            "until 2": round_ <= 2,
            "even": round_ % 2 == 0,
        }
        return self.other if who[self.who] and when[self.when] else self.behavior


@dataclass(frozen=True, repr=False)
class Mishap(Literal):
    """A fault in one round of a client; with FedBuff, in its job of that number.

    ``kind`` is one of `MISHAPS`, `DELAYS` or `TROUBLES`. A client that crashes has
    trained, but does not save its Context, and one that diverges returns NaN. A restart
    precedes the round, and an eviction follows it. `NODE_CHANGES` precede the round, or
    FedBuff's version.
    """

    kind: str
    round: int
    client: int


@dataclass(frozen=True, repr=False)
class Limit(Literal):
    """The bytes per round that a client may send and receive; None for any."""

    client: int
    up: int | None = None
    down: int | None = None


@dataclass(frozen=True, repr=False)
class App(Literal):
    """A federation, and everything that happens to it.

    Attributes
    ----------
    front_end : str
        ``Compressed``, ``CompressedGrid``, ``legacy`` or ``FedBuff``.
    strategy : str
        A strategy of Flower, or ``custom``. FedBuff ignores it.
    polls : bool
        Whether the loop over a CompressedGrid pushes and pulls its messages.
    storage : str
        Where clients keep their state: ``context``, which a restart erases, or
        ``file``.
    absent : tuple of int
        The rounds in which the last client neither trains nor evaluates.
    num_uneven_rounds : int
        So many rounds after the first are missed by the clients whose index has the
        corresponding bit set. Five give each of 32 clients a history of its own.
    num_connected : int, optional
        The number of clients that are connected at a time, if not all are. After each
        round, the next client replaces the one that has been connected longest.
    own_models : str
        Who gets a personal model: ``none``, ``all``, or the ``first`` client. With
        ``head``, only the last array differs between clients. These are multiples of
        the global model, whereas a ``secret head`` differs at random. So do the models
        of two ``groups``, the even and the odd clients, which may also take ``turns``.
    initial_arrays : str
        Who has the initial model: ``none``, ``all``, or the ``odd`` clients. With
        ``body``, all lack its last array.
    rates : str
        The learning rate: ``constant``, ``decaying``, ``paused`` (0 in round 3), or
        ``by client`` (which is 0 for client 1 in round 2).
    weight_decay : float
        The fraction of each weight that an ordinary step of training removes.
    clips : bool
        Whether clients clip their updates to `CLIPPING_NORM`, with ``clipped=True``.
    edit : str
        What the server does to the model after even rounds; see `behaviors.EDITS`.
        With one of the `RESTARTS`, it replaces the model after round 2.
    has_checkpoint : bool
        Whether the server writes a checkpoint even if it never resumes.
    resume_after : int
        The round after which the server resumes from its checkpoint; 0 for none.
    is_killed : bool
        Whether the server stops only after the clients have trained the next round.
    is_deployed : bool
        Whether the rules for late clients apply, as in a deployment.
    limits : tuple of Limit
        They change the course of a run, so only `properties.limits` checks such apps.
    seed : int
        Selects the values of the arrays, the sampled clients and the order of replies.
    """

    arrays: tuple[ArraySpec, ...] = (ArraySpec(),)
    front_end: str = "Compressed"
    strategy: str = "FedAvg"
    uplink: str = "auto"
    downlink: str | bool | None = None
    preset: str = "default"
    replays: bool = False
    polls: bool = False
    feedback: str = "ef"
    memory: str = "sum"
    has_memory_dir: bool = False
    max_norm: float | None = None
    shard_bytes: int | None = None
    num_threads: int = 1
    storage: str = "context"
    num_clients: int = 2
    num_rounds: int = 3
    is_sampled: bool = False
    absent: tuple[int, ...] = ()
    num_uneven_rounds: int = 0
    num_connected: int | None = None
    own_models: str = "none"
    initial_arrays: str = "none"
    evaluates: bool = False
    rates: str = "constant"
    weight_decay: float = 0.0
    clips: bool = False
    examples_vary: bool = False
    edit: str = "none"
    mishaps: tuple[Mishap, ...] = ()
    has_checkpoint: bool = False
    resume_after: int = 0
    is_killed: bool = False
    is_deployed: bool = False
    limits: tuple[Limit, ...] = ()
    seed: int = 0

    @property
    def is_stateful(self) -> bool:
        return self.feedback in SHARE_RATES

    @property
    def gets_mean(self) -> bool:
        """Whether the strategy receives one mean instead of the individual replies."""
        is_linear = self.strategy in ("FedAvg", *OPTIMIZERS)
        return self.front_end == "Compressed" and is_linear

    @property
    def has_ordinary_weights(self) -> bool:
        """Whether the model has over 16 kB of weights, which only training changes."""
        sizes = [math.prod(spec.shape) for spec in self.arrays]
        return (
            all(spec == ArraySpec(spec.shape) for spec in self.arrays)
            and min(sizes) >= 200
            and sum(sizes) > 4096
            and self.rates in ("constant", "decaying")
            and (self.edit, self.clips) == ("none", False)
        )

    @property
    def is_in_step(self) -> bool:
        """Whether all clients receive the same models, and miss none."""
        misses = self.is_sampled or self.absent or self.mishaps or self.resume_after
        is_shared = self.own_models == "none" and self.front_end != "FedBuff"
        is_steady = self.num_connected is None and not self.num_uneven_rounds
        return is_shared and not misses and is_steady

    @property
    def limits_norm(self) -> bool:
        """Whether clients may scale decoded updates down to the length of their own."""
        has_rule = any(a.role in ("uplink rule", "lossless rule") for a in self.arrays)
        return self.uplink == "auto" and not (has_rule or self.is_stateful)

    @property
    def has_troubles(self) -> bool:
        return any(mishap.kind in TROUBLES for mishap in self.mishaps)

    @property
    def has_lossless_auto(self) -> bool:
        """Whether the manual's rule for small models in float64 applies."""
        size = wide = 0
        for spec in self.arrays:
            if spec.is_float:
                entries = math.prod(spec.shape) * (2 if "complex" in spec.dtype else 1)
                size += entries
                wide += entries if spec.dtype in ("float64", "complex128") else 0
        return self.preset != "compact" and size <= 32_768 and 2 * wide > size

    @property
    def has_lossless_uplink(self) -> bool:
        if self.select_arrays("uplink rule"):
            return False
        # After a rule, `list_settings` writes out the default compressor.
        if self.uplink == "auto" and not self.select_arrays("lossless rule"):
            return self.has_lossless_auto
        return self.uplink == "identity()"

    @property
    def is_single_round(self) -> bool:
        """Whether the server is started for one round, which may then be lossless."""
        return 1 in (self.num_rounds, self.resume_after + self.is_killed)

    def name_array(self, index: int) -> str:
        if self.front_end == "legacy":
            return str(index)
        return f"a{index}" + ".running_var" * (self.arrays[index].role == "statistic")

    def select_arrays(self, role: str) -> list[int]:
        return [i for i, spec in enumerate(self.arrays) if spec.role == role]

    def list_connected_clients(self, round_: int) -> list[int]:
        if self.num_connected is None:
            return list(range(self.num_clients))
        return [(round_ - 1 + i) % self.num_clients for i in range(self.num_connected)]

    def list_present_clients(self, round_: int) -> list[int]:
        clients = self.list_connected_clients(round_)
        if round_ in self.absent:
            clients.pop()
        if 0 <= (bit := round_ - 2) < self.num_uneven_rounds:
            clients = [client for client in clients if not client >> bit & 1]
        if self.own_models == "turns":
            return [client for client in clients if client % 2 == round_ % 2]
        return clients

    def sample_clients(self, round_: int) -> list[int]:
        present = self.list_present_clients(round_)
        count = max(len(present) // 2, 2) if self.is_sampled else len(present)
        return random.Random(f"{self.seed}/{round_}").sample(present, count)

    def count_examples(self, client: int, round_: int) -> int:
        return 10 + 7 * client + self.examples_vary * 2 * ((round_ + client) % 3)

    def compute_rate(self, client: int, round_: int) -> float:
        if self.rates == "by client":
            return 0.0 if (client, round_) == (1, 2) else 0.4 / (1 + client)
        if self.rates == "paused" and round_ == 3:
            return 0.0
        return 0.3 * (0.7**round_ if self.rates == "decaying" else 1.0)

    def compute_unit(self, client: int, round_: int) -> float:
        """Return the rate by which an update is divided; 0 if it skips error feedback.

        The round's first nonzero rate applies to an aggregated feedback state. The
        legacy API sees each call by itself.
        """
        own = self.compute_rate(client, round_)
        if self.front_end == "legacy" or not self.is_stateful:
            return own
        rates = (self.compute_rate(c, round_) for c in self.sample_clients(round_))
        return next(filter(None, rates), 0.0)

    def find_limit(self, client: int) -> Limit:
        return next((x for x in self.limits if x.client == client), Limit(client))

    def find_mishaps(self, client: int, round_: int) -> set[str]:
        return {m.kind for m in self.mishaps if (m.client, m.round) == (client, round_)}
