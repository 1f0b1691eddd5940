"""The server side of Flower's legacy API; `fl_lowrank.legacy` has the client side.

The app sees ordinary instructions, results and proxies. A call is compressed and
counted when it passes a proxy or a Grid, whoever makes it. Each call becomes a
``Message`` and its reply, which take the same path as in the Message API.

==============  ===============================================================
module          purpose
==============  ===============================================================
`strategy`      the legacy ``Strategy`` methods of ``Compressed``
`hooks`         intercepts the calls of the proxies
`workflows`     handles the calls that bypass the proxies, as messages of a Grid
`transport`     the steps that both ways share
`register`      asks clients, through ``get_properties``, whether they are wrapped
`calls`         compresses an instruction, and decompresses its result
`inbox`         rejects results that would end or spoil the run
`secure`        compresses under Flower's secure aggregation
==============  ===============================================================

Only ``Compressed`` imports this package, when it meets a legacy strategy.
"""
