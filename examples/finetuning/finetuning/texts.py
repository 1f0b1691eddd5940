"""The training data; replace the demo's with your own here.

A record is a dict of strings. An instruction has the keys of the Alpaca dataset:
``instruction``, ``output`` and optionally ``input``. A speech has ``role`` and
``text``.
"""

import importlib
import inspect
import json
import zlib
from collections.abc import Iterator
from pathlib import Path

Text = dict[str, str]

PLAYS = Path(__file__).with_name("plays.jsonl")
#: The demo's instructions ask about the functions of these Python modules.
MODULES = (
    *("ast", "base64", "calendar", "cmath", "codecs", "dis", "functools", "gc"),
    *("heapq", "locale", "logging", "math", "operator", "os", "os.path"),
    *("platform", "random", "re", "shutil", "socket", "statistics", "tempfile"),
    *("textwrap", "threading", "time", "traceback", "unicodedata", "urllib.parse"),
)


def read(path: Path, *, chats: bool = False) -> list[Text]:
    """Read instructions if ``chats``, else speeches, from JSON Lines or a JSON array.

    Raises
    ------
    ValueError
        If the file has no records or an invalid one; the message names file and line.
    """
    try:
        content = path.read_bytes().decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        msg = f"{path}, line {line}: expected UTF-8 text; convert the file to UTF-8"
        raise ValueError(msg) from error
    parse = _parse_array if content.lstrip().startswith("[") else _parse_lines
    try:
        texts = [
            _validate(record, f"{path}, line {line}", chats=chats)
            for line, record in parse(content)
        ]
    except json.JSONDecodeError as error:
        msg = (
            f"{path}, line {error.lineno}: expected one JSON object per line, or an "
            f"array of objects; found invalid JSON in column {error.colno}: {error.msg}"
        )
        raise ValueError(msg) from error
    if not texts:
        msg = f"{path}: expected at least one record, found none"
        raise ValueError(msg)
    return texts


def _parse_lines(content: str) -> Iterator[tuple[int, object]]:
    """Yield the line number and value of each non-empty line."""
    # Not `splitlines`, which also splits at characters that JSON strings may contain.
    for number, line in enumerate(content.split("\n"), 1):
        try:
            if line.strip():
                yield number, json.loads(line)
        except json.JSONDecodeError as error:
            error.lineno = number
            raise


def _parse_array(content: str) -> Iterator[tuple[int, object]]:
    """Yield the line number and value of each element of a JSON array."""
    decoder, line, begin, end = json.JSONDecoder(), 1, 0, content.index("[") + 1
    for record in json.loads(content):
        previous, begin = begin, end
        while content[begin] in ", \t\r\n":
            begin += 1
        line += content.count("\n", previous, begin)
        _, end = decoder.raw_decode(content, begin)
        yield line, record


def _validate(record: object, place: str, *, chats: bool) -> Text:
    """Return the strings that training needs; a null or missing input is empty."""
    keys = ("instruction", "input", "output") if chats else ("role", "text")
    if not isinstance(record, dict):
        msg = f"{place}: expected an object with the keys {keys}, found {record!r:.60}"
        raise ValueError(msg)
    if record.get("input") is None:
        record = record | {"input": ""}
    for key in keys:
        if not isinstance(record.get(key), str):
            found = f"{json.dumps(record[key]):.60}" if key in record else "no such key"
            kind = "a chat model" if chats else "a model without a chat template"
            msg = (
                f'{place}: expected a string under "{key}", found {found}; records for '
                f"{kind} have the keys {keys}"
            )
            raise ValueError(msg)
    return {key: record[key] for key in keys}


def demo(*, chats: bool, test: bool) -> list[Text]:
    """Return the demo's training records, or its test records (1 in 30)."""
    texts = instructions() if chats else read(PLAYS)
    # Split by hash, not by position: Python versions differ in a few functions.
    numbers = (
        zlib.crc32(text["instruction"].encode()) if chats else place
        for place, text in enumerate(texts)
    )
    return [t for t, n in zip(texts, numbers, strict=True) if (n % 30 == 0) == test]


def instructions() -> list[Text]:
    """Build instructions that ask what a Python function does, from its docstring.

    The demo thus downloads no dataset. Records are ordered by module, so the clients'
    partitions are non-IID.
    """
    found = []
    for module in map(importlib.import_module, MODULES):
        for name, function in inspect.getmembers(module, inspect.isroutine):
            first, *_ = (inspect.getdoc(function) or "").split("\n\n")
            is_prose = first.endswith(".") and not first.startswith(f"{name}(")
            is_public = name in getattr(module, "__all__", [name.lstrip("_")])
            if is_prose and is_public and len(first) < 160:
                question = f"What does {module.__name__}.{name} do?"
                answer = " ".join(first.split())
                found.append({"instruction": question, "output": answer})
    return found
