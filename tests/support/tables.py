"""Saves a table in the working folder, and reads it as ``--dataset`` does."""

from simulations.data.custom import load_custom_dataset
from simulations.settings import sources


def read(content, source="t.csv"):
    path = sources.find_file(source)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    load_custom_dataset.cache_clear()
    return load_custom_dataset(sources.make_absolute(source))
