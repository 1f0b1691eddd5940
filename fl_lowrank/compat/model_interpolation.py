"""The base model for aggregation in runs that were started with release 0.5.

Clients train on a model that contains the downlink's compression error. If training
recomputes an array from scratch, the client's update already compensates for that
error. In release 0.5, clients reported for each array which fraction of a change
survives training, and the server moved its own array towards the clients' copy by the
remaining fraction. A resumed run keeps using the last reported fractions.
"""

import torch

from ..downlink.delta import apply_delta
from ..downlink.server import Downlink
from ..flower.conversions import build_array
from ..flower.sent_model import SentModel
from ..model.codec import layout_of
from ..model.exact_arrays import split_lossy_and_exact


def interpolate_to_client_model(downlink: Downlink, sent: SentModel) -> SentModel:
    """Interpolate the server's model towards the copy that clients decoded."""
    deliveries = downlink.deliveries.values()
    every = {
        (e.reference.id, e.rest): e
        for d in deliveries
        for e in d.encodings.values()
        if e
    }
    if len(every) != 1:  # the clients have decoded different copies
        return sent
    (encoding,) = every.values()
    given = downlink.store.read(encoding.reference)
    layout, _ = split_lossy_and_exact(layout_of(given), downlink.exact)
    if encoding.rest:
        given = apply_delta(given, encoding.rest, layout)
    arrays = {}
    for name, slope in downlink.slopes.items():
        if slope < 1.0 and name in layout and name in sent.arrays:
            own = torch.from_numpy(sent.views[name].copy("C"))
            array = sent.arrays[name]
            own = torch.lerp(own, given[name].to(own.dtype), 1.0 - slope)
            arrays[name] = build_array([own.reshape(-1)], array.dtype, array.shape)
    return sent.with_arrays(arrays)
