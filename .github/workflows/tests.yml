name: Tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests of releases unpack earlier commits
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Check and test
        run: bash .ci/run

  system:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Run the system tests
        run: make system
      - name: Check that the generated federations catch inserted faults
        run: .venv/bin/python -m tests.generated.faults

  # What `pip install .` gets today, instead of the versions in constraints.txt.
  newest:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Test with the newest versions
        env:
          OMP_NUM_THREADS: "1"
        run: |
          python -m pip install -e ".[dev]"
          python -m pytest --numprocesses logical --dist worksteal

  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, ubuntu-24.04-arm, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Test
        if: runner.os != 'Windows'
        run: make test
      - name: Test without make
        if: runner.os == 'Windows'
        shell: bash
        run: |
          python -m pip install -c constraints.txt -e ".[dev]"
          python -m pytest
