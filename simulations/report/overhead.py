"""The compression ratio that a deployment would see on the network."""

import math

from fl_lowrank.flower.socket_bytes import estimate_plain_overhead
from fl_lowrank.strategies.ledger import DIRECTIONS

from ..storage.results import NUM_SERVED
from .frozen import NUM_MODELS, list_frozen
from .summary import FLOAT32_BYTES, Summary


def estimate_network_ratio(summary: Summary) -> float:
    """Return the total ratio with Flower's overhead on both sides; 0 if unknown.

    The result files have the run's own network traffic. Plain Flower's follows from the
    arrays' shapes and the uncompressed bytes, so no uncompressed run is needed.
    """
    shapes = summary.config.get("arrays", {})
    sizes = {name: FLOAT32_BYTES * math.prod(shape) for name, shape in shapes.items()}
    model_bytes = sum(sizes.values())
    sent = summary.total("bytes_up_socket") + summary.total("bytes_down_socket")
    down = summary.total("bytes_down_dense") - summary.total("bytes_down_dense_moments")
    if not model_bytes or not sent or not down:
        return 0.0
    # Each request has one model, and gets one reply.
    num_requests = summary.total(NUM_MODELS) or down / model_bytes
    frozen = {name: sizes.pop(name) for name in list_frozen(summary.config)}
    trained_bytes = model_bytes - sum(frozen.values())
    # Frozen parameters go to each client once.
    num_served = max(entry.get(NUM_SERVED, 0) for entry in summary.runs[0])
    empty = estimate_plain_overhead({}, 1, "down")
    plain = num_served * float(estimate_plain_overhead(frozen, 1, "down") - empty)
    references = summary.reference_up, summary.reference_down
    for direction, dense in zip(DIRECTIONS, references, strict=True):
        # Each message has a record of config values or metrics, and a model adds one.
        per_message = estimate_plain_overhead({}, 1, direction)
        per_model = estimate_plain_overhead(sizes, 2, direction) - per_message
        is_counted = frozen and direction == "down"
        num_models = num_requests if is_counted else dense / trained_bytes
        plain += dense + num_requests * per_message + num_models * per_model
    return plain / sent
