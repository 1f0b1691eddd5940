"""Clients and server exchange the same bytes as when ``golden.json`` was written."""

import pytest

from tests.conversations.__main__ import first_difference
from tests.conversations.golden import COMMAND, NAMES, read
from tests.conversations.listening import record_transcript, summary
from tests.conversations.trainings import TRAININGS


@pytest.mark.parametrize("name", NAMES)
def test_messages_match_the_golden_hashes(name: str) -> None:
    assert summary(record_transcript(TRAININGS[name])) == read().get(name), (
        f"the messages of the run {name!r} have changed. "
        f"`{COMMAND} --against COMMIT {name}` shows the first difference. If it is "
        f"intended, `{COMMAND} --write` updates the hashes"
    )


def test_golden_hashes_are_complete_and_distinct() -> None:
    found = read()
    assert found.keys() == set(NAMES)
    assert len(set(found.values())) == len(found)


def test_the_first_message_that_differs_is_named() -> None:
    assert first_difference(["a", "b"], ["a", "b"]) == ""
    assert "message 2 on\n  was b\n  is  c" in first_difference("abd", "acd")
    assert first_difference("ab", "a") == "has 1 messages, had 2"
