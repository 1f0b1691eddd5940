"""A run resumes from the files that the last release, from git's history, writes."""

import pytest

from tests.releases.resuming import (
    CASES,
    RELEASES,
    check_resume,
)


@pytest.mark.parametrize("case", [x for x in CASES if x[0] == RELEASES[-1]], ids=str)
def test_a_run_resumes_from_the_files_of_the_last_release(
    case, tmp_path, caplog, monkeypatch
):
    check_resume(*case, tmp_path, caplog, monkeypatch)
