"""Checks that an error-feedback method is compatible with a model's compressors."""

from collections.abc import Sequence

from ..feedback import Feedback, check_pair
from ..types import weakest
from ..wire.payloads import Layout
from .codec import ModelCodec


def configure_feedback(
    feedback: Feedback, codecs: Sequence[ModelCodec], layout: Layout
) -> Feedback:
    """Check a method against a model's compressors, and fill in its defaults.

    Parameters
    ----------
    feedback : Feedback
        The error-feedback method.
    codecs : sequence of ModelCodec
        One codec, or the codecs of a schedule. The method's settings are the same in
        all rounds, so the weakest guarantee determines them.
    layout : Layout
        Layout of the compressed arrays.

    Raises
    ------
    SettingError
        If a compressor is incompatible with the method; the message names a tensor.
    """
    for group in (group for codec in codecs for group in codec.groups(layout)):
        guarantee = group.compressor.guarantee(group.layout.shape)
        what = f"{group.compressor}, which {group.names[0]!r} would use"
        for own in dict.fromkeys(map(feedback.of, group.names)):
            check_pair(own, guarantee, what)
    return feedback.fitted(weakest([codec.guarantee(layout) for codec in codecs]))
