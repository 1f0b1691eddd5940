"""The records of the app and of an outer mod stay as they were.

A message that the library sends again holds what it held at first, although the app has
changed its records in between.
"""

from collections.abc import Iterator

from tests.generated.properties.compare import require
from tests.generated.record import Record


def check_app_records(record: Record) -> Iterator[str]:
    changed = sorted(set(record.watch.changed))
    require(not changed, "a record of the app has changed", changed)
    yield from record.watch.labels
    for job in record.sent_jobs:
        first, *later = job.contents
        for content in later:
            where = f"{job}: expected {first}, found {content}"
            require(content == first, "a second message differs from the first", where)
            yield "second message"
