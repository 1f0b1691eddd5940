"""The legacy ``Client`` methods of `CompressedClient`."""

import secrets
import time
from functools import lru_cache
from typing import Any

from flwr.app import DEFAULT_TTL, Context, Message, Metadata, RecordDict
from flwr.client import Client, NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import (
    EvaluateIns,
    EvaluateRes,
    FitIns,
    FitRes,
    GetParametersIns,
    GetParametersRes,
    GetPropertiesIns,
    GetPropertiesRes,
    Parameters,
)
from flwr.compat.common import recorddict_compat as records

from ..errors import SettingError
from ..flower.internals import Mod, make_message, running_context
from . import wire

#: Most clients of one process whose state is kept outside a Context of Flower.
_MAX_CLIENTS = 1024


class ClientWithMod(Client):
    """A legacy client that passes its instructions through a mod.

    Parameters
    ----------
    client : NumPyClient or Client
        The app's client.
    mod : callable
        The mod.
    name : str, optional
        Replaces the ``partition-id`` in the client key.
    context : Context, optional
        The argument of ``client_fn``.
    """

    def __init__(
        self,
        client: Client | NumPyClient,
        mod: Mod,
        name: str | None,
        context: object = None,
    ) -> None:
        if isinstance(client, type) or not hasattr(client, "to_client"):
            found = f"the class {client.__name__}" if isinstance(client, type) else ""
            msg = (
                "CompressedClient: expected a NumPyClient or a Client, found "
                f"{found or type(client).__name__}; write for example "
                "CompressedClient(FlowerClient()), inside client_fn if the app has one"
            )
            raise SettingError(msg)
        if not isinstance(context, Context | None):
            msg = (
                "CompressedClient: expected context to be a Context, found "
                f"{type(context).__name__}; pass the argument of client_fn, or nothing"
            )
            raise SettingError(msg)
        self._name, self._mod, self._node_id = name, mod, secrets.randbits(63)
        self._flower_context = running_context() if context is None else context
        self._follows_app = context is None
        built_for = self._flower_context
        self._is_temporary = built_for is not None and not _has_identity(built_for)
        self.client = client  # last: from now on, assignments are forwarded

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the wrapped client."""
        if name == "client" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.client, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute of the wrapped client, whose methods may read it."""
        if self._is_own(name):
            super().__setattr__(name, value)
        else:
            setattr(self.client, name, value)

    def __delattr__(self, name: str) -> None:
        """Delete an attribute of the wrapped client."""
        if self._is_own(name):
            super().__delattr__(name)
        else:
            delattr(self.client, name)

    def _is_own(self, name: str) -> bool:
        own = vars(self)
        return "client" not in own or name in own or hasattr(type(self), name)

    def get_parameters(self, ins: GetParametersIns) -> GetParametersRes:
        """Return the wrapped client's parameters, uncompressed."""
        return self.client.to_client().get_parameters(ins)

    def get_properties(self, ins: GetPropertiesIns) -> GetPropertiesRes:
        """Answer the server's registration, or return the client's properties."""
        reply = self._call(
            "get_properties", records.getpropertiesins_to_recorddict(ins)
        )
        result = records.recorddict_to_getpropertiesres(reply)
        if result.properties.get("client-key") == f"partition-{self._get_own_key()}":
            result.properties["client-key"] = self._get_own_key()  # see `_context`
        return result

    def fit(self, ins: FitIns) -> FitRes:
        """Restore the global model, train it, and compress the update."""
        content = records.fitins_to_recorddict(ins, keep_input=True)
        reply = self._call("train", content, ins.parameters)
        return records.recorddict_to_fitres(reply, keep_input=False)

    def evaluate(self, ins: EvaluateIns) -> EvaluateRes:
        """Restore the global model and evaluate it."""
        content = records.evaluateins_to_recorddict(ins, keep_input=True)
        reply = self._call("evaluate", content, ins.parameters)
        return records.recorddict_to_evaluateres(reply)

    def _call(
        self, message_type: str, content: RecordDict, sent: Parameters | None = None
    ) -> RecordDict:
        def client_fn(context: Context) -> Client:
            return self.client.to_client()

        metadata = Metadata(0, "", 0, 0, "", "", time.time(), DEFAULT_TTL, message_type)
        message: Message = make_message(metadata=metadata, content=content)
        app = ClientApp(client_fn, mods=[self._mod])
        return app(message, self._context(sent)).content

    def _context(self, sent: Parameters | None) -> Context:
        """Return the Context that identifies this client and holds its state.

        Simulations and SuperNodes have one for each client. ``start_client`` has no
        client identity: the client then registers under a random ID, and finds its
        state by the key in each request, even if ``client_fn`` has built a new object.
        """
        key = ""
        if sent is not None and sent.tensor_type == wire.REQUEST_TYPE:
            key = wire.read_client_key(sent.tensors)
        context = self._find_flower_context()
        if context is not None and sent is not None and not key:
            return context  # a call without a request needs no identity
        if context is None or not _has_identity(context):
            own = key or self._get_own_key()
            context = Context(
                0, self._node_id, {"partition-id": own}, _state_of(own), {}
            )
        if (name := self._name) is None:
            return context
        if key.startswith(f"partition-{name}@"):  # another client has this name
            name = key.removeprefix("partition-")
        named = {**context.node_config, "partition-id": name}
        identity = context.run_id, context.node_id, named
        return Context(*identity, context.state, context.run_config)

    def _get_owner(self) -> object:
        """Return the object of the app that stands for this client in later runs.

        With ``start_client``, a ``client_fn`` may build a new client for each message
        around one model, and nothing but the client's class remains.
        """
        client = getattr(self.client, "numpy_client", self.client)  # see ``to_client``
        return type(client) if self._is_temporary else client

    def _get_own_key(self) -> str:
        """Return the key under which a client without a Context of Flower registers."""
        if self._name is None:
            return f"node-{self._node_id}"
        return f"partition-{self._name}"

    def _find_flower_context(self) -> Context | None:
        """Return the Context that was given, or found when this object was built.

        An app may also keep one object for many messages, each with a new Context.
        Flower does not pass that Context, so it is looked up on the stack. Once that
        fails, as in a thread, the state stays where it is for all further messages.
        """
        if self._follows_app:
            current = running_context()
            self._follows_app = current is not None
            self._flower_context = current or self._flower_context
        return self._flower_context


def _has_identity(context: Context) -> bool:
    """Return whether a Context identifies a node, unlike that of ``start_client``."""
    return context.node_id > 0 or bool(context.node_config)


@lru_cache(maxsize=_MAX_CLIENTS)
def _state_of(client_key: str) -> RecordDict:
    """Return the state that this process keeps for a client."""
    return RecordDict()
