"""An earlier release's run with sampled clients resumes without whole models."""

import pytest

from tests.releases.mixed_sites import COMMITS, LAST_RELEASE, check_sampled_resume
from tests.releases.peers import start_release


@pytest.mark.parametrize("release", [x for x in COMMITS if x != LAST_RELEASE])
@pytest.mark.parametrize("replays", [{}, {"replays": True}], ids=["default", "replays"])
def test_an_earlier_run_with_sampled_clients_sends_no_whole_model(
    replays, release, tmp_path, tmp_path_factory, caplog
):
    with start_release(COMMITS[release], tmp_path_factory.mktemp("release")) as peer:
        check_sampled_resume(replays, peer, tmp_path, caplog)
