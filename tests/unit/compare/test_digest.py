"""The digest by which ``out`` recognizes an app that is passed as objects."""

import os
import subprocess
import sys

from fl_lowrank.compare.running.app import pack_app

SOURCE = """
class Site:
    def __init__(self, name, others):
        self.name, self.others = name, others

SITES = set()
SITES.update(Site(name, SITES) for name in "abcdef")
MIXED = {"x", b"y", 3, ("north", 1), frozenset("uvw")}

def client_fn(context):
    return context in {"north", "south", "east", "west"}, SITES, MIXED
"""


def digest(source):
    names = {"__name__": "__main__"}
    exec(source, names)
    return pack_app(lambda: None, names["client_fn"], 3, {}).digest


def test_sets_and_classes_count_by_their_content():
    first = digest(SOURCE)
    assert digest(SOURCE.replace("abcdef", "fedcba")) == first
    for old, new in ("abcdef", "abcdeg"), ("uvw", "uv"), ('"west"', '"up"'):
        assert digest(SOURCE.replace(old, new)) != first


def test_a_text_that_looks_like_a_random_id_counts():
    ids = "3f2b8c1e9d7a4c55a0e16b2f7c9d4e81", "b71c0a94e2f648d3951b7e0c2a6d8f35"
    first, second = (digest(f"def client_fn(context): return {x!r}") for x in ids)
    assert first != second


def test_another_process_has_the_same_digest():
    code = f"from {__name__} import *; print(digest(SOURCE))"
    environment = os.environ | {"PYTHONHASHSEED": "1"}
    output = subprocess.check_output([sys.executable, "-c", code], env=environment)
    assert output.decode().split()[-1] == digest(SOURCE)
