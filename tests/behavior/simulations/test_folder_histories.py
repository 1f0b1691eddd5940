"""The four rules of a result folder hold after any sequence of commands and edits."""

from tests.support.folder_histories import check_histories


def test_folder_rules_hold_in_any_history(tmp_path_factory):
    check_histories(tmp_path_factory, 25, trains=False)
