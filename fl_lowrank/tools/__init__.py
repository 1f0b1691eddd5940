"""Tools for the authors of apps and compressors; no run imports them.

- `testing`: an in-process Grid, with simulated faults.
- `checks`: contract tests for a custom compressor.
- `report`, `allocate`: what compressors do with a given model or update.
- `vendor`: copies the library into an app.
"""
