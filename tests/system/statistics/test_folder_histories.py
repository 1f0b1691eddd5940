"""The rules of a result folder hold in many histories, also with real training."""

import pytest

from tests.support.folder_histories import check_histories


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("trains", "num_examples"), [(False, 150), (True, 25)])
def test_folder_rules_hold_in_many_histories(trains, num_examples, tmp_path_factory):
    check_histories(tmp_path_factory, num_examples, trains=trains)
