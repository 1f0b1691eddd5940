"""The formats and the client side of Flower's legacy API, such as ``NumPyClient``.

This package only translates. A request is sent in the ``parameters`` of a ``FitIns``.
The client turns it into a ``Message``, and runs ``CompressionMod``. Configs, metrics
and numbers of examples stay in their usual fields. `fl_lowrank.strategies.legacy` has
the server side.

=========  ====================================================================
module     purpose
=========  ====================================================================
`arrays`   converts between unnamed tensors and the named arrays of a model
`wire`     the format of requests, and the status of a rejected request
`mod`      lets ``CompressionMod`` serve the messages of a legacy ``ClientApp``
`client`   the legacy ``Client`` methods of ``CompressedClient``
`windows`  the arithmetic of compression under secure aggregation
`masked`   the formats of that compression, and its client side
=========  ====================================================================

``Compressed``, ``CompressedClient`` and the mods work without this package until they
meet a legacy app.
"""
