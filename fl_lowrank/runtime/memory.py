"""The RAM that this process may still take, also in a container or a SLURM job.

psutil sees only the host, while the kernel ends a process at the limit of its cgroup.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

_MEMBERSHIPS = Path("/proc/self/cgroup")
_MOUNTS = Path("/sys/fs/cgroup")


class _Version(NamedTuple):
    """What a version of cgroups calls a group's limit, its use, and its page cache."""

    limit: str
    used: str
    caches: tuple[str, str]


#: By the name of the controller, which is also that of its folder. Version 2 has none.
_VERSIONS = {
    "": _Version("memory.max", "memory.current", ("active_file", "inactive_file")),
    "memory": _Version(
        "memory.limit_in_bytes",
        "memory.usage_in_bytes",
        ("total_active_file", "total_inactive_file"),
    ),
}


def count_available_bytes() -> int:
    """Return the least RAM that the host and the process's cgroups have left."""
    rooms = [int(psutil.virtual_memory().available)]
    for folder, version in _list_groups():
        with suppress(OSError, ValueError):  # the group is hidden, or has no limit
            rooms.append(_measure_room(folder, version))
    return max(min(rooms), 0)


def _list_groups() -> Iterator[tuple[Path, _Version]]:
    """Yield the process's groups and their parents, whose limits apply too."""
    with suppress(OSError):  # only Linux has cgroups
        for line in _MEMBERSHIPS.read_text("utf-8", "surrogateescape").splitlines():
            _, controller, path = line.split(":", 2)
            if version := _VERSIONS.get(controller):
                own = Path(path.lstrip("/"))
                for group in own, *own.parents:
                    yield _MOUNTS / controller / group, version


def _measure_room(folder: Path, version: _Version) -> int:
    """Return the bytes below a group's limit; the kernel reclaims its cache for us."""
    limit = int((folder / version.limit).read_bytes())
    used = int((folder / version.used).read_bytes())
    with suppress(OSError):
        lines = (folder / "memory.stat").read_text("ascii").splitlines()
        sizes = dict(map(str.split, lines))
        used -= sum(int(sizes.get(name, 0)) for name in version.caches)
    return limit - max(used, 0)
