"""The types in the backends' signatures, which import PyTorch when they are resolved.

An app builds its backend in every process, even for a message without a request.
"""

from typing import TYPE_CHECKING

from fl_lowrank.runtime.lazy_names import import_on_use

if TYPE_CHECKING:
    from fl_lowrank.feedback_state.client import ClientState as ClientState
    from fl_lowrank.wire.requests import Request as Request
else:
    __getattr__ = import_on_use(
        __name__,
        {
            "ClientState": "fl_lowrank.feedback_state.client:ClientState",
            "Request": "fl_lowrank.wire.requests:Request",
        },
    )
