"""Nothing left: files, threads and PyTorch's settings are as before the run."""

from collections.abc import Iterator

from tests.generated.properties.compare import require
from tests.generated.record import Record


def check_leftovers(record: Record) -> Iterator[str]:
    require(not record.leftovers, "the run has left something", record.leftovers)
    yield "run"
