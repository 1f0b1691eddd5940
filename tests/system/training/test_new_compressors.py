"""Tests of training with ``dct_topk`` and ``nf4`` on either link."""

from pathlib import Path

import pytest

from tests.releases.app import distance, train, train_uncompressed

#: Each compressor, and a simpler one of the same rate.
SPECS = {
    "dct_topk(fraction=0.1) >> natural()": "topk(fraction=0.1) >> natural()",
    "nf4(double_quant=true)": "uniform(bits=4, block=64)",
}


@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("link", ["uplink", "downlink"])
def test_training_is_as_accurate_as_with_a_similar_compressor(
    link: str, spec: str, tmp_path: Path
) -> None:
    expected, errors = train_uncompressed(10), []
    for i, compressor in enumerate((spec, SPECS[spec])):
        settings = {"uplink": "identity()", "downlink": None, link: compressor}
        model = train("message", tmp_path / str(i), settings, 10)
        errors.append(distance(model, expected))
    assert 0.0 < errors[0] < 1.5 * errors[1]
