"""The single causes of reasons that have several.

Only the server knows a cause. It replaces the reason's explanation in the ledger and
the log, and is never sent.
"""

from __future__ import annotations

from enum import Enum

from .rules import Reason


class Cause(Enum):
    """A reason, with the texts of one of its causes; checkpoints store the name."""

    def __init__(self, reason: Reason, message: str, setting: str = "") -> None:
        self.reason, self.message, self.setting = reason, message, setting

    CLIENTS_FAILED = (
        Reason.FALLBACK,
        "is sent after all clients have failed on a compressed model",
        "list arrays that must be lossless in exact=[...]",
    )
    SINGLE_ROUND = (
        Reason.FALLBACK,
        "is sent in a run of one round, so no later round could correct its error",
        "run more rounds, or choose an uplink= without nmse",
    )
    NOT_REGISTERED = (
        Reason.UNSUPPORTED,
        "is exchanged with a client that has not registered",
        "check that the client responds, and has CompressionMod or CompressedClient",
    )
    OLD_CLIENT = (
        Reason.UNSUPPORTED,
        "is exchanged with a client whose release cannot compress such a model",
        "upgrade fl-lowrank on the client",
    )
    NO_ARRAYS = (
        Reason.UNSUPPORTED,
        "belongs to a call in which the server sends no NumPy arrays",
        "send the model as ndarrays_to_parameters returns it",
    )
    BEFORE_RUN = (
        Reason.UNSUPPORTED,
        "is exchanged before the server has sent its first global model",
    )
    PLAIN_REPLY = (
        Reason.UNSUPPORTED,
        "is in a reply that the client has not compressed, although it was asked to",
        "wrap the client with the server's release of fl-lowrank",
    )
    MODEL_FROM_CLIENT = (
        Reason.INITIAL,
        "is part of the initial model, which Flower fetches from one client",
        "pass initial_parameters= to the strategy, and initial_arrays= to the clients",
    )
    NOT_TRAINED = (
        Reason.INITIAL,
        "is part of a model that is evaluated before any training, and so is exact",
        Reason.INITIAL.rule.setting,
    )
    SECURE_START = (
        Reason.INITIAL,
        "is part of the first model of a secure aggregation, and so is exact",
        Reason.INITIAL.rule.setting,
    )
    SECURE_RESHAPED = (
        Reason.SECURE,
        "is exact, since the last secure sum had other shapes than the model, and so "
        "would keep the downlink's error",
        "return the shapes that were received, in their order",
    )
    SECURE_PACKED = (
        Reason.SECURE,
        "is masked, and keeps all its bits: in a first round, as a scalar or exact "
        "array, or because its last mean was not close to the model",
    )
    SECURE_FULL_WIDTH = (
        Reason.SECURE,
        "is masked, and is sent at full width: it is small, holds statistics, zeros or "
        "variances, or the settings or a DP wrapper allow no window",
    )
    SECURE_OMITTED_BITS = (
        Reason.SECURE,
        "was completed by a second request, after its secure sum had changed in size",
    )
    SECURE_UNTOUCHED = (
        Reason.SECURE,
        "belongs to a secure aggregation that is not compressed, or to a model of "
        "other shapes than the first one of its round",
    )
    WHOLE_MODEL = (
        Reason.NO_REFERENCE,
        "goes uncompressed to a client that needs a new reference model",
    )
