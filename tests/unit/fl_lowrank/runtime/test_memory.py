"""The available RAM is the least that the host and any of the cgroups have left."""

from types import SimpleNamespace

import pytest

from fl_lowrank.runtime import memory

HOST = 10_000
STAT = "anon 300\nactive_file 20\ninactive_file 50\nshmem 7\n"


def describe_v2(folder, limit, used=400, stat=STAT):
    files = {"memory.max": limit, "memory.current": used, "memory.stat": stat}
    return {f"{folder}/{name}": x for name, x in files.items() if x is not None}


def describe_v1(folder, limit):
    return {
        f"memory/{folder}/memory.limit_in_bytes": limit,
        f"memory/{folder}/memory.usage_in_bytes": 400,
        f"memory/{folder}/memory.stat": "inactive_file 1\ntotal_inactive_file 50\n",
    }


JOB = describe_v2("job", 1000) | describe_v2("job/step", "max")
CASES = {
    "no cgroups": (None, {}, HOST),
    "no limit": ("0::/", describe_v2(".", "max"), HOST),
    "container": ("0::/", describe_v2(".", 1000), 1000 - 400 + 70),
    "limit of a parent": ("0::/job/step", JOB, 670),
    "lower own limit": ("0::/job/step", JOB | describe_v2("job/step", 500), 170),
    "fuller host": ("0::/", describe_v2(".", 99_000), HOST),
    "above the limit": ("0::/", describe_v2(".", 100), 0),
    "no statistics": ("0::/", describe_v2(".", 1000, stat=None), 600),
    "version 1": ("4:memory:/job\n2:cpu:/\n0::/", describe_v1("job", 1000), 650),
    "version 1, no limit": ("4:memory:/", describe_v1(".", 2**63 - 4096), HOST),
    "version 1, own group as root": ("4:memory:/docker/a", describe_v1(".", 900), 550),
}


@pytest.mark.parametrize("name", CASES)
def test_the_lowest_limit_decides_and_a_cache_is_free(name, tmp_path, monkeypatch):
    memberships, files, expected = CASES[name]
    for path, content in (files | {"self": memberships}).items():
        if content is not None:
            (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / path).write_text(f"{content}".strip() + "\n")
    monkeypatch.setattr(memory, "_MEMBERSHIPS", tmp_path / "self")
    monkeypatch.setattr(memory, "_MOUNTS", tmp_path)
    host = SimpleNamespace(available=HOST)
    monkeypatch.setattr("psutil.virtual_memory", lambda: host)
    assert memory.count_available_bytes() == expected
