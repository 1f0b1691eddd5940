"""Low-rank compressors: matrix factorizations and tensor decompositions."""
