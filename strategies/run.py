"""`Run`: creates, checkpoints and resumes the server state of a compressed run."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from functools import partial, wraps
from logging import INFO
from threading import Lock, RLock
from typing import Any, TypeVar, cast

from flwr.app import ArrayRecord, Message, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from fl_lowrank.defaults import DEFAULT_TIMEOUT
from fl_lowrank.downlink.precision import Requirements
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.errors import SettingError
from fl_lowrank.feedback_state.create import create_server_state
from fl_lowrank.feedback_state.per_client import PerClientFeedbackState
from fl_lowrank.feedback_state.update_statistics import NormLimit
from fl_lowrank.flower.internals import log
from fl_lowrank.plan.causes import Cause
from fl_lowrank.runtime.default_device import cpu_by_default
from fl_lowrank.runtime.simulated_state import get_run_cache, remove_with

from .advice import Advice
from .aggregation.inbox import Inbox
from .checkpoint.files import (
    describe_layout,
    read_checkpoint,
    read_progress,
    write_checkpoint,
)
from .checkpoint.references import ReferenceFolder
from .inner.state import InnerState
from .ledger import Purpose
from .links import downlink as downlinks
from .links.in_flight import InFlight, SentMessage
from .links.model_cache import ClientModelCache
from .links.run_state import RunState
from .links.widening import list_narrow_arrays
from .loop import TrainingProgress
from .nodes.registry import ClientRegistry
from .nodes.waiting import unwrap_grid
from .recovery import Recovery
from .settings import Settings

_Method = TypeVar("_Method", bound=Callable[..., Any])


def _synchronized(method: _Method) -> _Method:
    """Let a method of `Run` hold the lock, and create its tensors on the CPU."""

    @wraps(method)
    def locked(run: Run, *args: Any, **kwargs: Any) -> Any:
        with run.lock, cpu_by_default():
            return method(run, *args, **kwargs)

    return cast(_Method, locked)


class Run:
    """The server state of one run, which all wrappers create in the same way.

    The wrappers read `state` and call its methods. This class sets it up, and `Inbox`
    updates it from the replies.

    Parameters
    ----------
    settings : Settings
        The validated settings.
    strategy : Strategy, optional
        The strategy whose state belongs in the checkpoint.
    overlaps : bool
        Whether a client may be sent a train message while it is still evaluating.
    is_single_round : bool
        Whether no later round could deliver a residual. An uplink with an error target
        is then lossless.
    samples_freely : bool
        Whether any client could be sampled for any model, which ``replays="auto"``
        requires; see `inner.recipients`.

    Attributes
    ----------
    state : RunState
        The protocol state: error feedback, downlink, registry and ledger.
    progress : TrainingProgress
        The global model, the round number and the metrics.
    replays : bool
        Whether every client may see every model of the run.
    has_begun : bool
        Whether `begin` has been called.
    lock : RLock
        Guards the state, for loops with several threads. The methods of this class take
        it, and so must other code that such threads run. No thread holds it while
        waiting for a reply.
    registration_lock : Lock
        Lets one thread at a time register clients, which may wait for their replies.

    Raises
    ------
    ProtocolError
        If the checkpoint to resume from is missing or corrupted.
    SettingError
        If the strategy's state cannot be saved.
    """

    def __init__(
        self,
        settings: Settings,
        strategy: Strategy | None,
        *,
        overlaps: bool = False,
        is_single_round: bool = False,
        samples_freely: bool = False,
    ) -> None:
        self.settings = settings
        self.lock = RLock()
        self.registration_lock = Lock()
        self.replays = samples_freely if settings.replays is None else settings.replays
        self.state = RunState(
            settings.feedback,
            settings.uplink,
            NormLimit(settings.max_norm),
            settings.seed,
            DEFAULT_TIMEOUT,
            settings.scale_key,
            Advice(settings.who, suggests_replays=settings.replays is None),
            ClientRegistry(settings.who, asks=settings.registration),
            moments=settings.moments,
            linear=settings.linear,
            evict_after=settings.evict_after,
            in_flight=InFlight(overlaps_evaluation=overlaps),
            is_private=settings.is_private,
        )
        if is_single_round and settings.uplink and settings.uplink.has_error_target:
            self.state.recovery = Recovery(uncompressed=True, cause=Cause.SINGLE_ROUND)
        is_saved = settings.checkpoint is not None or settings.resume is not None
        self._inner_state = InnerState(strategy if is_saved else None)
        self.has_begun = False
        self.progress = TrainingProgress(ArrayRecord())
        self._checkpoint: dict[str, Any] = {}  # its content, until the run begins
        if settings.resume is not None:
            self._checkpoint = read_checkpoint(settings.who, settings.resume, "book")
            self.progress = TrainingProgress.from_state_dict(
                self._checkpoint["progress"]
            )
        self._to_evict: tuple[str, ...] = ()
        path = settings.checkpoint
        self._references = None if path is None else ReferenceFolder(path, settings.who)

    def __getstate__(self) -> dict[str, Any]:
        """Omit the locks, so that an app can copy or pickle its strategy."""
        return vars(self) | {"lock": None, "registration_lock": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, lock=RLock(), registration_lock=Lock())

    @_synchronized
    def begin(self, initial: ArrayRecord, grid: Grid | None = None) -> TrainingProgress:
        """Fit the settings to the model, and restore the checkpoint if there is one.

        The temporary state of simulated clients is removed with the ``grid``, or with
        this object if no checkpoint could continue the run.

        Returns
        -------
        TrainingProgress
            The progress in the checkpoint, or round 0 with the ``initial`` model.

        Raises
        ------
        SettingError
            If the settings do not match each other or the model, or if the checkpoint
            has a different model, strategy or error-feedback method.
        """
        settings = self.settings
        run_state = self.state
        state = self._checkpoint
        feedback = run_state.feedback
        if run_state.uplink is not None:
            run_state.uplink, feedback = run_state.uplink.configure_for_model(
                feedback, initial
            )
            if settings.has_clipping_defaults:
                run_state.advice.explain_clipping_defaults(str(run_state.uplink.codec))
        progress = TrainingProgress(initial, first=describe_layout(initial))
        if settings.resume is not None:
            if state["feedback"] == str(run_state.feedback):  # saved before fitting
                feedback = run_state.feedback
            if state["feedback"] != str(feedback):
                msg = (
                    f"{settings.who}: {settings.resume} was written with feedback="
                    f'"{state["feedback"]}", found "{feedback}"; resume with the same '
                    "error-feedback method"
                )
                raise SettingError(msg)
            progress = read_progress(settings.who, settings.resume, state, initial)
            self.restore_strategy()
        run_state.feedback_state = create_server_state(
            feedback, settings.memory_dir, state.get("book"), settings.memory
        )
        is_saved = settings.checkpoint is not None or settings.resume is not None
        remove_with(
            run_state.feedback_state.run_id,
            None if grid is None else unwrap_grid(grid),
            None if is_saved else self,
        )
        weakref.finalize(self, get_run_cache(run_state.feedback_state.run_id).clear)
        self._protect_client_vectors()
        if run_state.uplink is not None:
            run_state.narrow_arrays = list_narrow_arrays(initial)
        if run_state.uplink is not None and settings.downlink is not None:
            run_state.downlink = downlinks.create_downlink(
                Requirements(
                    settings.downlink,
                    settings.has_default_downlink,
                    settings.has_server_optimizer,
                    settings.has_adaptive_optimizer,
                ),
                initial,
                run_state.uplink.exact,
                settings.seed,
                state,
                auto=settings.auto_downlink,
                replays=self.replays,
            )
        run_state.begin(state)
        if isinstance(run_state.downlink, Downlink) and state.get("downlink"):
            assert settings.resume is not None
            ReferenceFolder(settings.resume, settings.who).load(
                run_state.downlink, state["downlink"]
            )
        self.has_begun = True
        self._checkpoint = {}
        if self._to_evict:
            run_state.evict(self._to_evict)
        return progress

    @_synchronized
    def restore_strategy(self) -> None:
        """Restore the strategy's state from the checkpoint, once."""
        if "inner" in self._checkpoint:
            self._inner_state.load_state_dict(self._checkpoint.pop("inner"))

    @_synchronized
    def record_custom_sampling(self) -> None:
        """Record that the app chooses recipients, which ends ``replays="auto"``."""
        if self.replays and self.settings.replays is None:
            self.replays = False
            if isinstance(self.state.downlink, Downlink):
                self.state.downlink.stop_replays()

    def set_timeout(self, seconds: float | None) -> None:
        """Set the time after which further requests expire; None selects a day."""
        self.state.timeout = (
            seconds if seconds and seconds < math.inf else DEFAULT_TIMEOUT
        )

    def cache_models_on_clients(self) -> None:
        """Omit a model that a client already has, if the downlink is uncompressed."""
        if self.state.uplink is not None and self.state.downlink is None:
            self.state.downlink = ClientModelCache(self.state.uplink.exact)

    def select_arrays(self, exact: Sequence[str], personal: Sequence[str]) -> None:
        """Replace the patterns of the lossless and of the personalized arrays."""
        run_state = self.state
        assert run_state.uplink is not None
        run_state.uplink = replace(
            run_state.uplink, exact=tuple(exact), personal=tuple(personal)
        )

    def record_initial_model(self, initial: ArrayRecord) -> None:
        """Record the initial model's form, which a run that resumes must match."""
        self.progress.first = describe_layout(initial)

    def log_settings(self) -> None:
        """Log the uplink compressor and the error-feedback method in one line."""
        if self.state.uplink is not None:
            arguments = self.state.uplink.codec, self.state.feedback_state.feedback
            log(INFO, "%s: %s, feedback %s", self.settings.who, *arguments)

    def log_summary_after(self, owner: object) -> None:
        """Log the summary when an object is released, if the app has its own loop."""
        weakref.finalize(owner, self.state.log_summary)

    @_synchronized
    def save_checkpoint(self) -> None:
        """Replace the checkpoint atomically, if the settings name one."""
        path = self.settings.checkpoint
        run_state = self.state
        if path is None or not self.has_begun:
            return
        state = run_state.state_dict()
        link = run_state.downlink
        assert self._references is not None
        state |= {
            "downlink": self._references.save(link)
            if isinstance(link, Downlink)
            else None,
            "progress": self.progress.state_dict(),
            "inner": self._inner_state.state_dict(),
        }
        run_id = run_state.feedback_state.run_id
        write = partial(write_checkpoint, self.settings.who, path, run_id, state)
        if self._references.write_files(write):
            self._protect_client_vectors()

    @_synchronized
    def evict(self, clients: str | Iterable[str]) -> None:
        """Remove clients from the feedback state, at once or when the run begins."""
        if not self.has_begun:
            self._to_evict += (clients,) if isinstance(clients, str) else (*clients,)
        elif clients:
            self.state.evict(clients)
            self.save_checkpoint()

    @_synchronized
    def compress(
        self,
        messages: Sequence[Message],
        purpose: Purpose,
        round_: int,
        **options: Any,
    ) -> None:
        """Attach requests, and compress the models.

        See `RunState.attach_requests` for the ``options``.
        """
        number = round_ - (purpose == "train")
        self.state.attach_requests(messages, purpose, round_, number, **options)

    @_synchronized
    def rebuild_refused(
        self, replies: Sequence[Message]
    ) -> list[tuple[SentMessage, RecordDict]]:
        """Return the requests to send again; see `RunState.rebuild_refused`."""
        return self.state.rebuild_refused(replies)

    @_synchronized
    def decompress(
        self,
        replies: Iterable[Message],
        given_up: Collection[str],
        round_: int,
        inbox: Inbox | None = None,
    ) -> list[Message]:
        """Return the replies with full models, and an error for each rejected one.

        ``given_up`` holds the IDs of requests whose replies are no longer awaited.
        ``inbox`` replaces the one for custom loops.
        """
        replies, run_state = list(replies), self.state
        run_state.in_flight.restore(m.metadata.reply_to_message_id for m in replies)
        inbox = inbox or Inbox(run_state)
        if run_state.uplink is not None:
            return inbox.decompress_replies(replies, given_up, round_)
        # Without requests, the replies' bytes are only counted.
        known = run_state.in_flight.list_pending()
        ours = [m for m in replies if m.metadata.reply_to_message_id in known]
        inbox.match_replies(ours, given_up, round_)
        for reply in replies:
            if reply.metadata.reply_to_message_id not in known:
                run_state.count_other_message(reply, "up", round_)
        return replies

    def _protect_client_vectors(self) -> None:
        """Keep the per-client vector files that the newest checkpoint refers to."""
        feedback_state = self.state.feedback_state
        if isinstance(feedback_state, PerClientFeedbackState):
            clients = feedback_state.clients.items()
            feedback_state.files.protect_checkpoint_files(
                {c: m.applied for c, m in clients}
            )
            feedback_state.remove_stale_files()
