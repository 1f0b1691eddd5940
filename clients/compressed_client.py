"""`CompressedClient`: `CompressionMod` for clients of Flower's legacy API."""

from logging import WARNING
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from flwr.app import Context

from fl_lowrank.errors import SettingError
from fl_lowrank.flower.compatibility import missing_error
from fl_lowrank.flower.internals import calling_frames, owner_of

from .compression import CompressionMod
from .run_log import log_once
from .storage import Home

#: Most characters of a name; the server accepts client keys of up to 128.
_MAX_NAME = 100
#: The apps' clients that have been given a model in any run, by ID, since they need not
#: be hashable. A wrapper cannot remember that: ``client_fn`` builds one per message.
_has_model = WeakValueDictionary[int, object]()
#: The arguments that the wrapper passes to its mod, with the values that set nothing.
_UNSET: dict[str, tuple[object, ...]] = {
    "initial_arrays": (None, False),
    "gradient": (None,),
    "memory": ("auto",),
    "device": ("auto",),
    "upload_limit": (None,),
    "download_limit": (None,),
}
_IGNORED = (
    "CompressedClient: the CompressionMod of the ClientApp compresses in place of this "
    "wrapper, which therefore ignores {}. Instead, {}"
)

if TYPE_CHECKING:
    from fl_lowrank.legacy.client import ClientWithMod
else:
    try:
        from fl_lowrank.legacy.client import ClientWithMod
    except ImportError:

        class ClientWithMod:
            """Replaces the base class if Flower no longer has the legacy API."""

            def __init__(self, *args: Any) -> None:
                raise missing_error("the legacy API", "CompressedClient cannot run")


class CompressedClient(ClientWithMod):
    """Wrap a ``NumPyClient`` or ``Client`` so that it sends compressed updates.

    ::

        client = CompressedClient(FlowerClient())

    The wrapper is a ``Client``: pass it to ``start_client``, or return it from
    ``client_fn``. The server needs ``Compressed(strategy)``, which holds all
    compression settings; with a plain server the client works uncompressed. The wrapped
    client gets and returns full models, and its attributes can be read and set on the
    wrapper.

    A ``ClientApp`` can use ``mods=[CompressionMod()]`` instead, and must do so if its
    other mods read the model, as those for differential privacy do. If an app has
    both, only the mod's arguments take effect, and the wrapper warns of its own.

    Parameters
    ----------
    client : NumPyClient or Client
        The app's client.
    name : str or int, optional
        A name that is unique among the clients, and stays the same after a restart. By
        default a client is known by its ``partition-id`` or node ID. ``start_client``
        has neither, so a restarted process without a name is a new client.
    context : Context, optional
        The argument of ``client_fn``, which identifies the client and holds its state.
        By default it is looked up on the call stack, which fails if ``client_fn``
        builds the wrapper in another thread.
    memory : str or Home
        Where the residual is stored; see `CompressionMod`. With an absolute path and a
        ``name``, the residual survives a restart of the process.
    **options
        Other arguments of `CompressionMod`, such as ``initial_arrays``,
        ``upload_limit`` and ``download_limit``.

    Raises
    ------
    SettingError
        If an argument is invalid, or Flower no longer has the legacy API.

    Examples
    --------
    >>> from flwr.client import Client, NumPyClient
    >>> from fl_lowrank.clients import CompressedClient
    >>> class FlowerClient(NumPyClient):
    ...     def fit(self, parameters, config):
    ...         return [(x + 1) / 2 for x in parameters], 10, {}
    >>> isinstance(CompressedClient(FlowerClient()), Client)
    True
    """

    _mod: CompressionMod

    def __init__(
        self,
        client: Any,
        *,
        name: str | int | None = None,
        context: Context | None = None,
        memory: Home | str | None = "auto",
        **options: Any,
    ) -> None:
        text = None if name is None else str(name)
        if text is not None and not (0 < len(text) <= _MAX_NAME and text.isprintable()):
            msg = (
                f"CompressedClient: expected a name of 1 to {_MAX_NAME} printable "
                f"characters, found {text!r:.120}; choose another name"
            )
            raise SettingError(msg)
        mod = CompressionMod(memory=memory, **options)
        super().__init__(client, mod, text, context)

    def get_properties(self, ins: Any) -> Any:
        """Answer the server's registration, or return the client's properties."""
        if self._mod.initial_arrays is True and id(self._get_owner()) in _has_model:
            self._mod.initial_arrays = False  # get_parameters may show private data
        return super().get_properties(ins)

    def fit(self, ins: Any) -> Any:
        """Restore the global model, train it, and compress the update."""
        self._record_model()
        self._warn_of_ignored_settings()
        return super().fit(ins)

    def evaluate(self, ins: Any) -> Any:
        """Restore the global model and evaluate it."""
        self._record_model()
        self._warn_of_ignored_settings()
        return super().evaluate(ins)

    def _record_model(self) -> None:
        owner = self._get_owner()
        _has_model[id(owner)] = owner

    def _warn_of_ignored_settings(self) -> None:
        """Warn once of the settings that differ from those of an outer mod.

        That mod serves all requests, so this wrapper's own mod never sees one.
        """
        callers = map(owner_of, calling_frames())
        outer = next((x for x in callers if isinstance(x, CompressionMod)), None)
        if outer is None:
            return
        ignored = [
            f"{name}="
            for name, unset in _UNSET.items()
            if _read_setting(self._mod, name)
            not in (*unset, _read_setting(outer, name))
        ]
        remedies = []
        if ignored:
            arguments = ", ".join(f"{name}..." for name in ignored)
            remedies.append(f"write mods=[CompressionMod({arguments})]")
        context = self._find_flower_context()
        partition = None if context is None else context.node_config.get("partition-id")
        if self._name not in (None, str(partition)):
            ignored.append("name=")
            remedies.append("name the client by partition-id in its node config")
        if ignored:
            text = _IGNORED.format(", ".join(ignored), ", and ".join(remedies))
            log_once(context, WARNING, text)


def _read_setting(mod: CompressionMod, name: str) -> object:
    """Return a mod's setting; a storage backend as a value that can be compared."""
    value = getattr(mod, name)
    return (type(value), vars(value)) if isinstance(value, Home) else value
