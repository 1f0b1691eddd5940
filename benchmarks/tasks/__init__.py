"""The models, data and training methods on which the benchmarks run."""
