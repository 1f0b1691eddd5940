"""No message depends on PyTorch's default device and dtype."""

from collections.abc import Iterator

import pytest
import torch

from tests.conversations.golden import read
from tests.conversations.listening import record_transcript, summary
from tests.conversations.trainings import TRAININGS


@pytest.fixture
def _chosen() -> Iterator[None]:
    """Set other defaults; tensors on "meta" have no data, and fail when read."""
    torch.set_default_device("meta")
    torch.set_default_dtype(torch.bfloat16)
    yield
    torch.set_default_device(None)
    torch.set_default_dtype(torch.float32)


@pytest.mark.usefixtures("_chosen")
@pytest.mark.parametrize("name", read())
def test_no_message_depends_on_defaults(name: str) -> None:
    assert summary(record_transcript(TRAININGS[name])) == read()[name]
