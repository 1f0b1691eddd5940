"""The Flower apps that the benchmarks run or deploy."""
