"""Stacks the wrappers through which every loop talks to its Grid."""

from flwr.serverapp import Grid

from ..nodes.chunking import with_small_chunks
from ..nodes.coalescing import with_coalescing
from ..nodes.message_ids import with_message_ids
from ..nodes.nonblocking_grid import with_nonblocking_pull
from ..nodes.own_replies import OwnRepliesGrid
from ..nodes.registry import ClientRegistry
from ..nodes.withholding import WithholdingGrid
from .keeping import KeepingGrid
from .resending import ResendingGrid
from .run import Run


def wrap_grid(
    grid: Grid, clients: Run | ClientRegistry | None, *, waits_for_uploads: bool = False
) -> Grid:
    """Return a grid inside the wrappers that it needs.

    A message passes the wrappers in this order, and a reply in reverse:

    1. `WithholdingGrid`, which answers the messages that must not be sent.
    2. `ResendingGrid`, which sends a refused request again.
    3. `KeepingGrid`, which lets the SuperLink keep models for late clients.
    4. `OwnRepliesGrid`, which keeps the replies to registrations from the app.
    5. `CoalescingGrid`, which saves HTTP requests in a deployment.
    6. `ChunkingGrid`, which keeps each of those requests small.
    7. `MessageIdGrid`, if the Grid is not Flower's, and may assign no message IDs.
    8. `NonBlockingGrid`, if the Grid's ``pull_messages`` waits for slow uploads.

    Parameters
    ----------
    grid : Grid
        The Grid that the ServerApp receives.
    clients : Run or ClientRegistry, optional
        What the server knows about the clients. The first four wrappers need a run,
        and coalescing needs at least a registry.
    waits_for_uploads : bool
        Whether a pull waits for all uploads that have begun, as Flower's own does.
    """
    if not waits_for_uploads:
        grid = with_nonblocking_pull(grid)
    grid = with_small_chunks(with_message_ids(grid))
    if clients is None:
        return grid
    if isinstance(clients, ClientRegistry):
        return with_coalescing(grid, clients)
    grid = OwnRepliesGrid(with_coalescing(grid, clients.state.registry))
    return WithholdingGrid(ResendingGrid(KeepingGrid(grid, clients), clients))
