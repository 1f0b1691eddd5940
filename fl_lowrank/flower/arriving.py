"""Non-blocking download of replies over Flower's ``HttpGrid``.

Flower's ``pull_messages`` finds the replies whose upload has begun, and returns when
all of them are complete, so one slow link delays every other reply. Here one request
finds the replies, and each is then polled separately. Both steps run Flower's method on
a copy of the grid whose HTTP client is replaced by an interceptor.

If a Flower release bypasses the interceptor, the method blocks as usual. Its replies
are still returned, and a warning is logged once.
"""

import time
from collections.abc import Iterable
from copy import copy
from typing import Any

from flwr.app import Error, Message, Metadata
from flwr.serverapp import Grid

from .chunks import CHUNK_VARIABLE, MIN_CHUNK_BYTES
from .internals import SUPERLINK_NODE_ID, SYSTEM_MESSAGE_TYPE, ErrorCode, make_message
from .private_names import Private

_ABORTED = (
    "The node did not complete the upload of its reply. If the node is still running, "
    "its link is probably too slow for Flower's chunks; start its SuperNode with the "
    f"environment variable {CHUNK_VARIABLE}={MIN_CHUNK_BYTES}, or a smaller size "
    "below 0.25 Mbit/s."
)


class _UploadIncomplete(Exception):
    """An object of the reply has not been uploaded yet."""


class _UploadAborted(Exception):
    """The SuperLink has deleted an object of the reply."""


class _Interceptor:
    """Replaces a grid's HTTP client, and forwards the calls that it does not define."""

    def __init__(self, grid: Any) -> None:
        self._grid = grid
        self._client = grid._runtime_client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def pull_messages(self, *requests: Iterable[str]) -> list[Message]:
        """Run Flower's ``pull_messages`` with this object as the HTTP client."""
        grid = copy(self._grid)
        grid._client = self
        return list(grid.pull_messages(*requests))


class _ReplyFinder(_Interceptor):
    """Records which replies the SuperLink lists, and hides them from Flower."""

    def __init__(self, grid: Grid) -> None:
        super().__init__(grid)
        self.was_called = False
        self.replies: list[UploadingReply] = []

    def PullMessages(self, request: Any) -> Any:
        self.was_called = True
        response = self._client.PullMessages(request)
        try:
            pairs = response.messages_list, response.message_object_trees
        except AttributeError:
            Private.PULLED_LISTS.warn()
            return response
        for message, tree in zip(*pairs, strict=True):
            listing = type(response)()
            listing.messages_list.append(message)
            listing.message_object_trees.append(tree)
            self.replies.append(UploadingReply(self._grid, listing))
        return type(response)()


class UploadingReply(_Interceptor):
    """A reply whose upload has begun.

    Attributes
    ----------
    request : str
        ID of the message that it answers, or its own ID if it is unsolicited.
    """

    def __init__(self, grid: Grid, listing: Any) -> None:
        super().__init__(grid)
        self._listing = listing
        self._objects: dict[str, Any] = {}
        metadata = listing.messages_list[0].metadata
        self.request = str(metadata.reply_to_message_id or metadata.message_id)

    def pull(self) -> list[Message]:
        """Return the reply, or an empty list while its upload is in progress.

        An aborted upload returns an error reply. Flower up to 1.42 does the same; later
        releases log an error and return nothing.
        """
        try:
            replies = self.pull_messages([self.request])
        except _UploadIncomplete:
            return []
        except _UploadAborted:
            replies = []
        if not replies:
            return [self._error_reply()]
        if not self._objects:
            Private.PULL_OBJECT.warn()
        return replies

    def _error_reply(self) -> Message:
        metadata = Metadata(
            run_id=self._grid.run.run_id,
            message_id="",
            src_node_id=SUPERLINK_NODE_ID,
            dst_node_id=SUPERLINK_NODE_ID,
            reply_to_message_id=self.request,
            group_id="",
            created_at=time.time(),
            ttl=0.0,
            message_type=SYSTEM_MESSAGE_TYPE,
        )
        error = Error(ErrorCode.MESSAGE_UNAVAILABLE, _ABORTED)
        return make_message(metadata=metadata, error=error)

    def PullMessages(self, request: Any) -> Any:
        """Return the recorded listing, because Flower up to 1.42 sends it only once."""
        return self._listing

    def PullObject(self, request: Any) -> Any:
        """Return one object of the reply; downloaded objects are cached."""
        if request.object_id in self._objects:
            return self._objects[request.object_id]
        response = self._client.PullObject(request)
        try:
            is_found, is_available = response.object_found, response.object_available
        except AttributeError:
            return response  # `pull` logs the warning
        if not is_found:
            raise _UploadAborted
        if not is_available:
            raise _UploadIncomplete
        self._objects[request.object_id] = response
        return response


def find_replies(
    grid: Grid, *requests: Iterable[str]
) -> tuple[list[UploadingReply], list[Message]]:
    """Find the replies whose upload has begun.

    Parameters
    ----------
    grid : Grid
        Flower's ``HttpGrid``.
    *requests : iterable of str
        IDs of the messages that the replies answer. From Flower 1.43 on the argument
        may be omitted to find all replies.

    Returns
    -------
    arriving : list of UploadingReply
        Replies that have yet to be downloaded.
    complete : list of Message
        Replies that Flower has downloaded and confirmed because it bypassed the
        interceptor. The SuperLink no longer has them.
    """
    if not hasattr(grid, "_runtime_client"):
        Private.RUNTIME_CLIENT.warn()
        return [], list(grid.pull_messages(*requests))
    finder = _ReplyFinder(grid)
    complete = finder.pull_messages(*requests)
    if not finder.was_called:
        Private.PULL_MESSAGES.warn()
    return finder.replies, complete
