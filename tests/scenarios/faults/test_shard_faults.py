"""The fault tests that this module imports run a second time here, with tiny shards.

Every array is then a shard of its own, and is read from a file on access. Generated
federations combine shards with single lost or repeated replies and crashes.
"""

from __future__ import annotations

import pytest

from fl_lowrank.model.shards import SHARD_BYTES_VARIABLE
from tests.clients.storage.test_file import (  # noqa: F401
    home,
    test_corrupted_rollback_file_is_rejected,
    test_full_disk_is_logged_once_and_keeps_the_old_state,
    test_kill_at_any_step_leaves_the_old_or_the_new_state,
    test_rollback_tensors_are_written_without_hard_links,
    test_truncations_and_bit_flips_count_as_lost_state,
    warnings,
)
from tests.scenarios.faults.test_faults import (  # noqa: F401
    test_only_the_accepted_updates_leave_a_trace,
)
from tests.scenarios.faults.test_full_disk import (  # noqa: F401
    after_round,
    test_a_run_survives_a_failed_checkpoint,
    test_a_run_with_a_downlink_survives_a_full_client_disk,
)
from tests.strategies.messaging.test_downlink_faults import (  # noqa: F401
    _tune_for_small_runs,
    test_client_that_lost_its_state_receives_the_uncompressed_model,
    test_crash_before_the_reference_is_saved_is_detected,
    test_lost_reply_causes_one_redundant_delta,
    test_references_agree_under_many_faults,
)
from tests.strategies.test_recovery import (  # noqa: F401
    test_array_that_must_be_lossless_is_named,
)


@pytest.fixture(autouse=True)
def _tiny_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, "16")
