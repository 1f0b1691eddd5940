# Requires only make, and Python 3.11 to 3.14 with ensurepip, pip or uv.
SHELL := /bin/sh
# A Python with ensurepip is preferred; those of Ubuntu and Colab lack it.
PYTHON ?= $(shell for m in ensurepip venv; do \
	for p in python3.11 python3.12 python3.13 python3.14 python3; do \
	$$p -c "import $$m, sys; sys.exit(not (3, 11) <= sys.version_info < (3, 15))" \
	2>/dev/null && echo $$p && exit; done; done)
BIN := .venv/bin
READY := .venv/.ready
# A cached page would not repeat its warnings, so each build starts afresh.
SPHINX := $(BIN)/python -m sphinx --quiet --fail-on-warning --fresh-env --conf-dir docs
# Slow tests use the oldest and the newest Flower that pyproject.toml allows.
FLOWERS := .venv/flower-oldest/.ready .venv/flower-newest/.ready
export FLWR_TELEMETRY_ENABLED := 0
export FLWR_DISABLE_UPDATE_CHECK := 1
# Cache bytecode: a run starts many processes, and recompiling PyTorch and Flower in each
# of them takes minutes.
export PYTHONDONTWRITEBYTECODE :=
# A notebook's plotting backend is not in .venv, and its cells cannot redraw progress bars.
unexport MPLBACKEND
ifdef JPY_PARENT_PID
export UV_NO_PROGRESS := 1
endif
# The workers already use all cores.
test slow: export OMP_NUM_THREADS := 1

.PHONY: run test gpu slow soak flowers check docs reference

run: $(READY)
	$(BIN)/python -m simulations $(ARGS)

# At most one worker per core, since each worker spends seconds on imports. The tests of a
# file run in one worker, so that their shared fixtures are built once. Files keep their
# order, or those with a few long tests would run last, while the other workers are idle.
test: $(READY)
	$(BIN)/python -m pytest --numprocesses logical --maxprocesses 4 --dist loadfile \
	--no-loadscope-reorder $(ARGS)

# All tests that `make test` leaves out, also with other Flower versions and releases.
slow: flowers
	$(BIN)/python -m pytest --numprocesses logical --maxprocesses 4 --dist worksteal \
	-m "(ci or slow) and not gpu" $(ARGS)

# Verifies the GPU path, and writes a report. It fails without usable CUDA.
gpu: $(READY)
	$(BIN)/python -m benchmarks.gpu $(ARGS)

# Generated federations without and with secure aggregation, each for as long as asked:
# ARGS="--minutes 30" or ARGS="--count 5000".
soak: $(READY)
	$(BIN)/python -m tests.generated $(ARGS); first=$$?; \
	$(BIN)/python -m tests.generated.secure $(ARGS) && exit $$first

flowers: $(FLOWERS)

# Formatting, lint, types, and the documentation with its links, as in CI.
check: $(READY)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/python -m tests.check_types
	$(MAKE) docs

# The manual and the API reference as one site. A broken internal link or anchor fails
# the build; links to other hosts are not followed.
docs: $(READY)
	$(SPHINX) . docs/html
	@echo "The documentation is in docs/html/index.html."

# The API reference alone.
reference: $(READY)
	$(SPHINX) --define root_doc=index --define 'include_patterns=*.rst' \
	docs/reference docs/reference/html

# Gives .venv its own pip by the first means that the machine has. The machine's pip may
# be too old to install into another environment, so it only fetches a temporary pip.
define ADD_PIP
has() { "$$@" --version >/dev/null 2>&1; }; \
has $(BIN)/python -m pip && exit; \
has $(BIN)/python -m ensurepip && exec $(BIN)/python -m ensurepip --default-pip >/dev/null; \
has uv && exec uv pip install --quiet --python $(BIN)/python pip; \
for pip in "$(PYTHON) -m pip" pip3 pip; do \
	has $$pip || continue; \
	$$pip install --quiet --disable-pip-version-check --upgrade --target .venv/first pip && \
	PYTHONPATH=.venv/first $(BIN)/python -m pip install --quiet --ignore-installed pip && \
	rm -r .venv/first; exit; \
done; \
package=$$($(BIN)/python -c 'import sys; print("python3.%d-venv" % sys.version_info[1])'); \
echo "make: expected ensurepip, pip or uv, found none; on Debian and Ubuntu, run: sudo apt install $$package" >&2; \
exit 1
endef

# uv is much faster than pip. The editable install is repeated only when a requirement
# changes.
$(READY): pyproject.toml constraints.txt
	@test -n "$(PYTHON)" || { \
	echo "make: expected Python 3.11 to 3.14 on the PATH, found none; install one, or run make PYTHON=/path/to/python" >&2; \
	exit 1; }
	@echo "Installing PyTorch, Flower and the tools into .venv: several GB and a few minutes, the first time only."
	test -x $(BIN)/python || $(PYTHON) -m venv --without-pip .venv
	@$(ADD_PIP)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt uv
	$(BIN)/uv pip install --python $(BIN)/python -c constraints.txt -e '.[dev]'
	@touch $@

$(FLOWERS): .venv/flower-%/.ready: $(READY)
	$(BIN)/python -m tests.other_flower $*
	@touch $@
