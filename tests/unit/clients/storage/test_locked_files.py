"""Concurrent requests to one client, in threads and in processes."""

import re
import threading
from pathlib import Path

import numpy as np
import pytest
from flwr.app import Context, Message

from fl_lowrank.clients import CompressionMod, FileHome
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.strategies.incoming.matching import refusal_to_error
from tests.support.client_states import FULL, assert_same, is_pending
from tests.support.mod_requests import (
    FID,
    STEP,
    Client,
    message,
    reply_in,
    request,
)


class Race:
    """Serves requests in threads, each of which blocks in training until `end`."""

    def __init__(self, folder: Path) -> None:
        self.mod = CompressionMod(memory=FileHome(folder))
        self.client = Client()
        self.answers: dict[str, Message] = {}
        self._in_training: dict[str, threading.Event] = {}
        self._may_end: dict[str, threading.Event] = {}
        self._threads: dict[str, threading.Thread] = {}

    @property
    def memory(self) -> ClientState | None:
        assert isinstance(self.mod.memory, FileHome)
        with self.mod.memory.open(self.client.context, FID) as slot:
            return slot.memory

    def begin(self, name: str, **changes: object) -> None:
        """Start to serve a request, and return once its training has begun."""
        asked = message(request(codec="*: topk(k=4)", **changes).pack())
        self._in_training[name] = threading.Event()
        self._may_end[name] = threading.Event()

        def train(received: Message, context: Context) -> Message:
            self._in_training[name].set()
            assert self._may_end[name].wait(30)
            return self.client.app(received, context)

        def serve() -> None:
            self.answers[name] = self.mod(asked, self.client.context, train)

        self._threads[name] = threading.Thread(target=serve)
        self._threads[name].start()
        assert self._in_training[name].wait(30)

    def end(self, name: str) -> Message:
        """Unblock a request's training, and return the reply."""
        self._may_end[name].set()
        self._threads[name].join(30)
        return refusal_to_error(self.answers[name])


@pytest.fixture
def race(tmp_path: Path) -> Race:
    return Race(tmp_path)


def is_rejected_as_old(answer: Message) -> bool:
    return answer.has_error() and bool(re.search("is not newer", answer.error.reason))


def test_duplicate_concurrent_request_is_rejected(race: Race) -> None:
    race.begin("first")
    race.begin("second")  # it also passes the check of the request ID
    reply = reply_in(race.end("second"))
    assert is_rejected_as_old(race.end("first"))
    memory = race.memory
    assert memory is not None
    assert is_pending(memory, reply)
    assert len(race.client.saw) == 2


def test_the_newer_request_need_not_wait_for_the_older_one(race: Race) -> None:
    race.begin("old", request_id=(1, 1))
    race.begin("new", request_id=(1, 2))
    reply = reply_in(race.end("new"))
    assert is_rejected_as_old(race.end("old"))
    memory = race.memory
    assert memory is not None
    assert is_pending(memory, reply)
    assert memory.seen == (1, 2)


def test_newer_request_rolls_back_a_concurrent_older_update(
    race: Race,
) -> None:
    race.begin("first", request_id=(1, 1))
    first = reply_in(race.end("first"))
    race.begin("old", request_id=(1, 2), applied=first.update_id)
    race.begin("new", request_id=(1, 3), applied=first.update_id)
    old = reply_in(race.end("old"))
    new = reply_in(race.end("new"))
    assert (old.base, new.base) == (first.update_id, first.update_id)
    memory = race.memory
    assert memory is not None
    assert is_pending(memory, new)
    # The old update was rolled back, so the residual is that of the first.
    update = 10 * STEP / 0.5
    np.testing.assert_allclose(memory.before["w"][:60], update[:60], rtol=1e-5)


def test_lock_timeout_gives_an_error_reply(tmp_path: Path, race: Race) -> None:
    home = FileHome(tmp_path, patience=0.1)
    race.mod.memory = home
    race.begin("late")
    with home.open(race.client.context, FID) as slot:
        answer = race.end("late")
        assert answer.has_error()
        assert re.search(r"has held .*lock for 0.1 s", answer.error.reason)
        assert slot.memory is None
        slot.save(FULL)
    assert_same(race.memory, FULL)


def test_peek_does_not_wait_for_the_lock(tmp_path: Path, race: Race) -> None:
    home = FileHome(tmp_path, patience=0.0)
    with home.open(race.client.context, FID) as slot:
        slot.save(FULL)
        state = home.peek(race.client.context, FID)
        assert state is not None
        assert state.seen == FULL.seen


def test_lock_is_released_after_an_exception(tmp_path: Path) -> None:
    home = FileHome(tmp_path, patience=0.0)
    here = Client().context

    for _ in range(2):
        with pytest.raises(RuntimeError), home.open(here, FID):
            raise RuntimeError
