"""What was observed in a run: at the clients, at the strategy, and in transit."""

import re
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array

from fl_lowrank.downlink.message import Broadcast
from tests.generated.app import App
from tests.generated.behaviors import Model
from tests.support.record_watch import RecordWatch


@dataclass(eq=False)
class Call:
    """One call of a client's training or evaluation function.

    Attributes
    ----------
    sent, restored : Model
        The model that the strategy has sent, and what the client has decoded.
    received, trained : Model
        Input and result of the function; ``trained`` is empty for an evaluation.
    unit : float
        See `App.compute_unit`.
    last_saved : Call, optional
        `Node.last_saved` before this call.
    is_saved : bool
        False if a crash has undone what the call has stored.
    evicted : set of int
        The clients that the server has evicted between this training call and the next.
    state : dict
        The stored error-feedback state after the call, by the prefix of its keys.
    updated : set of int
        The arrays in the pending update, if the method has a shared vector.
    decays : dict
        The decay that the reply declares for some arrays.
    reference : Model
        The stored reference model after the call.
    bytes_down, bytes_up : int
        The bytes of the arrays in the request, and in the reply if it has arrived.
    has_arrived : bool
        Whether the reply has reached the server in time.
    decoded : Model, optional
        The reply as the strategy has seen it.
    """

    client: int
    round: int
    sent: Model
    restored: Model
    received: Model
    trained: Model
    unit: float = 0.0
    last_saved: Call | None = field(default=None, repr=False)
    is_saved: bool = True
    evicted: set[int] = field(default_factory=set)
    state: dict[str, Model] = field(default_factory=dict)
    updated: set[int] = field(default_factory=set)
    decays: dict[int, float] = field(default_factory=dict)
    reference: Model = field(default_factory=dict)
    bytes_down: int = 0
    bytes_up: int = 0
    has_arrived: bool = False
    decoded: Model | None = None

    @property
    def completed_rounds(self) -> int:
        """The number of rounds that have trained the model of this call."""
        return self.round - bool(self.trained)

    def apply_decays(self, model: Model) -> Model:
        """Return the bases of the reply's update, at the end that holds this model."""
        return model | {i: (1.0 - d) * model[i] for i, d in self.decays.items()}

    def __str__(self) -> str:
        return f"round {self.round}, client {self.client}"


@dataclass
class Arrival:
    """A compressed model as it has reached a client.

    Attributes
    ----------
    data : bytes
        The packed broadcast.
    whole : dict
        The uncompressed arrays beside the broadcast, by name.
    exact : tuple of str
        The patterns of the arrays that no link holds.
    is_refused : bool
        Whether the client could not decode the model.
    """

    data: bytes
    whole: dict[str, np.ndarray]
    exact: tuple[str, ...]
    is_refused: bool = False

    @cached_property
    def broadcast(self) -> Broadcast:
        return Broadcast.unpack(self.data)

    @property
    def chain(self) -> list[int]:
        """The fingerprints of the base, and of the result of each link."""
        sent = self.broadcast
        return [*(link.before for link in sent.links), sent.reference]

    @property
    def is_first(self) -> bool:
        """Whether the message needs no stored reference."""
        sent = self.broadcast
        return sent.is_uncompressed or (bool(sent.manifest.new) and not sent.continues)


@dataclass(frozen=True)
class Parcel:
    """The size of a message's arrays with all headers, and its packed broadcast."""

    direction: str
    num_bytes: int
    broadcast: Array | None = field(default=None, repr=False)


@dataclass(eq=False)
class Node:
    """A machine that reports the key of a client, and trains on that client's data.

    Attributes
    ----------
    index : int
        Its position in `Record.nodes`.
    folder, initial
        Its state folder, and the arrays of the initial model that it has by itself.
    jobs : list of Job
        What was sent to it, preceded by the jobs of a state that was copied to it.
    last_saved : Call, optional
        The training call that has written its error-feedback state.
    changes : set of str
        The `NODE_CHANGES` that have led to this node since the client's last job.
    """

    index: int
    client: int
    folder: Path
    initial: Model = field(default_factory=dict)
    jobs: list[Job] = field(default_factory=list, repr=False)
    last_saved: Call | None = None
    changes: set[str] = field(default_factory=set)


@dataclass(eq=False)
class Job:
    """One request of the app, which the library may send more than once.

    The config key ``job`` holds its index in `Record.jobs`.

    Attributes
    ----------
    metadata : Metadata, optional
        Of the app's message; None in the legacy API.
    node, round, model, mishaps
        As they were when the first message left the server.
    notes : MetricRecord or dict
        A part of the app's message, which the app changes once that message has left.
    sizes, contents, deadlines : list
        Of each message: the arrays' bytes, the app's other records, and the expiry.
    parcels : list of Parcel
        Its messages and their replies as they have left, whether or not they arrive.
    references : list of int
        The fingerprints of the compressed models that the Message API has sent.
    arrivals : list of Arrival
        The messages with a compressed model that have reached the client.
    known_masks : str
        The masks that the server claims to have from this node.
    num_refusals, num_runs : int
        How often the client could not decode the model, and has run the app's function.
    call : Call, optional
        The last run, unless it has diverged.
    is_answered : bool
        Whether the server has fetched the client's answer to the last message.
    replies : list of bool
        For each reply that the app has seen, whether it was a result and not an error.
    is_abandoned : bool
        Whether the server was killed before it could aggregate the reply.
    is_forgotten : bool
        Whether the server has resumed from a checkpoint from before this job.
    """

    client: int
    purpose: str
    metadata: Any = None
    notes: Any = field(default_factory=dict)
    node: Node | None = None
    round: int = 0
    model: Model = field(default_factory=dict)
    mishaps: set[str] = field(default_factory=set)
    sizes: list[int] = field(default_factory=list)
    contents: list[Any] = field(default_factory=list)
    deadlines: list[float] = field(default_factory=list)
    parcels: list[Parcel] = field(default_factory=list)
    references: list[int] = field(default_factory=list)
    arrivals: list[Arrival] = field(default_factory=list)
    known_masks: str = ""
    num_refusals: int = 0
    num_runs: int = 0
    call: Call | None = None
    is_answered: bool = False
    replies: list[bool] = field(default_factory=list)
    is_abandoned: bool = False
    is_forgotten: bool = False

    def __str__(self) -> str:
        return f"round {self.round}, client {self.client}, {self.purpose}"


@dataclass(frozen=True)
class Transfer:
    """One message with arrays; ``purpose`` is train, evaluate or late."""

    round: int
    direction: str
    purpose: str
    num_bytes: int
    dense_bytes: int


@dataclass
class Record:
    """All observations of one run.

    Attributes
    ----------
    calls, transfers : list
        In order. The transfers omit what a killed server has not checkpointed.
    jobs, sent_jobs : list of Job
        In the order in which the app has created them, and in which they were sent.
    app_calls : list of tuple
        The client, the method and the config of every call of the app's code.
    nodes : list of Node
        See `Fleet.nodes`.
    stored : dict
        By round, the size of each file of the checkpoint's references.
    means : dict
        By round, the mean that the strategy has received instead of the replies.
    models : dict
        By round, the global model before the server's edit.
    ledger : Ledger
        The ledger at the end of the run; None for plain Flower.
    watch : RecordWatch
        Keeps the records of the app, and of a mod before the library's.
    leftovers : list of str
        How the process differs from before the run.
    warnings : list of str
        What the library has logged as warnings.
    """

    app: App
    calls: list[Call] = field(default_factory=list)
    transfers: list[Transfer] = field(default_factory=list)
    jobs: list[Job] = field(default_factory=list)
    sent_jobs: list[Job] = field(default_factory=list)
    app_calls: list[tuple[int, str, dict]] = field(default_factory=list)
    nodes: list[Node] = field(default_factory=list)
    stored: dict[int, list[int]] = field(default_factory=dict)
    means: dict[int, Model] = field(default_factory=dict)
    models: dict[int, Model] = field(default_factory=dict)
    ledger: Any = None
    watch: RecordWatch = field(default_factory=RecordWatch)
    leftovers: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    @property
    def trainings(self) -> list[Call]:
        return [call for call in self.calls if call.trained]


def read_index(name: str) -> int:
    """Return the index in an array's name, as in ``a1`` or ``error/1.appended``."""
    return int(re.findall(r"\d+", name)[0])
