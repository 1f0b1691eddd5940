"""Imitates the file locks of network drives."""

import os

import pytest


def build_error(code):
    return OSError(code, os.strerror(code))


def call_before_locking(patch, function):
    """Call a function with the descriptor of each file that is about to be locked."""
    fcntl = pytest.importorskip("fcntl")
    flock = fcntl.flock

    def lock(fd, operation):
        if operation != fcntl.LOCK_UN:
            function(fd)
        flock(fd, operation)

    patch.setattr(fcntl, "flock", lock)


def break_locks(patch, code, paths=None):
    """Let the locking of some files, or of all, raise an error."""
    inodes = None if paths is None else {path.stat().st_ino for path in paths}

    def refuse(fd):
        if inodes is None or os.fstat(fd).st_ino in inodes:
            raise build_error(code)

    call_before_locking(patch, refuse)
