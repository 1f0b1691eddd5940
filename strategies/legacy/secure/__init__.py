"""The server side of compression under Flower's secure aggregation.

==========  ===================================================================
module      purpose
==========  ===================================================================
`stages`    follows the stages of Flower's workflow
`ways`      decides how each array is sent, in both directions
`sums`      verifies and unwraps a round's secure sum
`held`      reconstructs the compressed models that the clients have held
==========  ===================================================================

The arithmetic and the formats, which clients need too, are in `fl_lowrank.legacy`.
"""

from .stages import SecureAggregation

__all__ = ["SecureAggregation"]
