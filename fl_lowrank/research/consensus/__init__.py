"""Consensus algorithms for decentralized training: edge selection and mixing rules.

The parameters of all clients form one tensor of shape (n, d). The edges that mix at a
step are selected by `due`, if clients have individual periods, or sampled by
`draw_edges` or `draw_matching` (gossip). `Averaging`, `Tracking` and `Pairs` compute
each vertex's correction, and `rounding_residual` applies it so that the average of the
models is preserved. `Choco` implements CHOCO-Gossip, which mixes compressed messages.

Over a network, where messages can be lost, `Relay` is the server side of the protocol
and `client_state` the client side.
"""

from typing import TYPE_CHECKING

from ...runtime.lazy_names import build_dir, import_on_use, locate_names

__all__ = [
    "CONSENSUS_KEY",
    "FIRST_STEP_KEY",
    "GAMMAS",
    "STEPS_KEY",
    "Averaging",
    "Choco",
    "ChocoState",
    "EdgeBytes",
    "Flows",
    "Pairs",
    "Relay",
    "RelayMessage",
    "Rows",
    "Tick",
    "Tracking",
    "Tuning",
    "connects",
    "contractive",
    "draw_edges",
    "draw_matching",
    "draw_tick",
    "due",
    "periods_of",
    "tune_gamma",
    "whole_number",
]

if TYPE_CHECKING:
    from .active_edges import (
        Tick,
        connects,
        draw_edges,
        draw_matching,
        draw_tick,
        due,
        periods_of,
        whole_number,
    )
    from .choco import Choco, ChocoState, contractive
    from .edge_bytes import EdgeBytes
    from .flat_model import Rows
    from .flows import Averaging, Flows, Pairs, Tracking
    from .relay import Relay
    from .relay_message import CONSENSUS_KEY, FIRST_STEP_KEY, STEPS_KEY, RelayMessage
    from .tuning import GAMMAS, Tuning, tune_gamma
else:
    __getattr__ = import_on_use(
        __name__,
        locate_names(
            {
                ".active_edges": "Tick connects draw_edges draw_matching draw_tick due "
                "periods_of whole_number",
                ".choco": "Choco ChocoState contractive",
                ".edge_bytes": "EdgeBytes",
                ".flat_model": "Rows",
                ".flows": "Averaging Flows Pairs Tracking",
                ".relay": "Relay",
                ".relay_message": "CONSENSUS_KEY FIRST_STEP_KEY STEPS_KEY RelayMessage",
                ".tuning": "GAMMAS Tuning tune_gamma",
            }
        ),
    )
    __dir__ = build_dir(__name__)
