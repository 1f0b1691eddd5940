"""Tools for the authors of apps and compressors; no run imports them.

- `testing`: an in-process Grid, with simulated faults.
- `checks`: contract tests for a custom compressor.
- `report`, `allocate`: what compressors do with a given model or update.
- `fitting`: the value of a parameter that gives a message size.
- `vendor`: copies the library into an app.
"""
