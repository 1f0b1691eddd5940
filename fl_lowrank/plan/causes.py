"""The single causes of reasons that have several.

Only the server knows a cause. It replaces the reason's explanation in the ledger and
the log, and is never sent.
"""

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
    CLIENT_FAILS = (
        Reason.FALLBACK,
        "goes to a client whose app has failed on every approximate model",
        "make the app accept an approximate model, for example without a checksum",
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
    SECURE_NOT_REGISTERED = (
        Reason.UNSUPPORTED,
        "is exchanged with a client that has not registered for secure aggregation",
        "check that the client responds, and is a ClientApp(client_fn, "
        "mods=[CompressionMod(), secaggplus_mod])",
    )
    SECURE_FIRST_SUM = (
        Reason.SECURE,
        "keeps all its masked bits, since no earlier sum shows the size of its updates",
    )
    SECURE_NO_DIFFERENCES = (
        Reason.SECURE,
        'keeps all its bits, because of uplink="identity()" with downlink=None, or '
        "because the workflow's modulus_range or quantization_range is too large",
    )
    SECURE_INTEGER = (
        Reason.SECURE,
        "was no floating-point array at first, and so is exact, although secure "
        "aggregation returns it as float64",
        Reason.INTEGER.rule.setting,
    )
    SECURE_LISTED = (
        Reason.SECURE,
        "keeps all its masked bits, since it is listed in exact=, or follows the "
        "model's arrays",
    )
    SECURE_OTHER_SHAPE = (
        Reason.SECURE,
        "keeps all its masked bits, since it is a scalar, or did not have the sent "
        "shape in this sum or the last one",
    )
    SECURE_NOT_CLOSE = (
        Reason.SECURE,
        "keeps all its bits, since its last mean was not close to the model, "
        "as with gradients or deltas",
    )
    SECURE_UNTRACKED = (
        Reason.SECURE,
        "is exact, since the server once needed the clients' compressed copies of it "
        "to correct a secure sum, and no longer had them",
    )
    SECURE_SMALL = (
        Reason.SECURE,
        "is small or holds running statistics, and so is lossless under secure "
        "aggregation",
    )
    SECURE_VARIANCES = (
        Reason.SECURE,
        "may hold variances or counts, and so is lossless under secure aggregation: "
        "it has no negative entry, or a long run, row or column of positive ones",
        "send such values as arrays of their own",
    )
    SECURE_PRUNED = (
        Reason.SECURE,
        "is masked, and is sent at full width, so that its many zeros get no noise",
    )
    SECURE_WRITTEN = (
        Reason.SECURE,
        'is masked, and is sent at full width, as uplink="identity()" and "f16()" ask',
        "omit uplink=",
    )
    SECURE_PRIVATE = (
        Reason.SECURE,
        "is masked, and is sent at full width, since a window would reveal the size of "
        "the sum before the strategy may add noise",
    )
    SECURE_FLOAT64 = (
        Reason.SECURE,
        "is masked, and is sent at full width, as part of a small model in float64",
        'if the features are standardized, use float32 or preset="compact"',
    )
    SECURE_LACKED_BITS = (
        Reason.SECURE,
        "is masked, and is sent at full width, since a client has missed the last "
        "round's second request",
    )
    SECURE_LARGE_SUM = (
        Reason.SECURE,
        "is masked, and is sent at full width, since its last sum fits no window",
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
