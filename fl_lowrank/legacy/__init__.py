"""Support for Flower's legacy API: ``NumPyClient`` and ``flwr.server.strategy``.

This package only translates. The server turns each ``FitIns`` into a ``Message``, lets
the same code as in the Message API compress it, and sends the result in the
``parameters`` of a new ``FitIns``. The client translates back, and runs
``CompressionMod``. Configs, metrics and numbers of examples stay in their usual fields.

==========  ===================================================================
module      purpose
==========  ===================================================================
`arrays`    converts between unnamed tensors and the named arrays of a model
`wire`      the format of requests, and the status of a rejected request
`strategy`  the legacy ``Strategy`` methods of ``Compressed``
`calls`     compresses a round's instructions, and decompresses its results
`register`  asks clients, through ``get_properties``, whether they are wrapped
`mod`       lets ``CompressionMod`` serve the messages of a legacy ``ClientApp``
`client`    the legacy ``Client`` methods of ``CompressedClient``
`stack`     finds the calling ``ClientApp`` or workflow
==========  ===================================================================

Only ``Compressed``, ``CompressedClient`` and the mods import this package, and each
works without it until it meets a legacy app. The package gets its objects from them,
and imports `fl_lowrank.clients` and `fl_lowrank.strategies` only for type checking.
"""
