"""Lossless codecs: bit packing and entropy coding of integers, floats and index sets.

Encoders are pure functions of one tensor. Decoders treat their input as untrusted:
malformed bytes raise :class:`~fl_lowrank.errors.WireError` and no other exception, and
memory use is bounded by the sizes that the caller passes in.

=================  =====================================================================
`classed_symbols`  integers whose magnitude varies by region, one stream per class
`packed_symbols`   long integer vectors, several values per byte, Huffman coded
                   (`huffman`)
`indices`          index sets, as a bitmap or as gaps coded with `symbols`, Golomb-Rice
                   codes (`rice`) or a geometric model (`gaps`)
`symbols`          integers near their entropy: `ans` with a frequency table (`tables`)
                   chosen by `planning`, or plain bits for short or uniform vectors
`numbers`          primitives: bitmaps, fixed-width integers, varints and raw entries
=================  =====================================================================

Each module uses only the modules listed below it. `symbols` can encode any integers;
the modules above it are faster or more compact in special cases.
"""
