# Requires only make, and either uv or any Python with pip or ensurepip. uv then finds
# or downloads the Python of .python-version.
SHELL := /bin/sh
PYTHON ?= $(shell cat .python-version)
UV := $(or $(shell command -v uv),.uv/bin/uv)
BIN := .venv/bin
READY := .venv/.ready
# A cached page would not repeat its warnings, so each build starts afresh.
SPHINX := $(BIN)/python -m sphinx --quiet --fail-on-warning --fresh-env --conf-dir docs
# The system tests also use the newest Flower that pyproject.toml allows.
NEWEST_FLOWER := .venv/flower-newest/.ready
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
test system: export OMP_NUM_THREADS := 1

.PHONY: run test system gpu soak check docs reference

run: $(READY)
	$(BIN)/python -m simulations $(ARGS)

# At most one worker per core, since each worker spends seconds on imports. A worker that
# runs out of tests takes some from another.
PYTEST := $(BIN)/python -m pytest --numprocesses logical --maxprocesses 4 --dist worksteal

# tests/unit and the doctests, unless ARGS names other folders.
test: $(READY)
	$(PYTEST) $(ARGS)

system: $(NEWEST_FLOWER)
	$(PYTEST) tests/system $(ARGS)

# Verifies the GPU path, and writes a report. It fails without usable CUDA.
gpu: $(READY)
	$(BIN)/python -m benchmarks.gpu $(ARGS)

# Generated federations without and with secure aggregation, each for as long as asked:
# ARGS="--minutes 30" or ARGS="--count 5000".
soak: $(READY)
	$(BIN)/python -m tests.generated $(ARGS); first=$$?; \
	$(BIN)/python -m tests.generated.secure $(ARGS) && exit $$first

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

# Runs outside the clone, where pyenv would insist on the Python of .python-version.
.uv/bin/uv:
	@cd / && has() { "$$@" --version >/dev/null 2>&1; }; \
	folder="$(CURDIR)/.uv"; \
	set -- install --quiet --disable-pip-version-check -c "$(CURDIR)/constraints.txt" uv; \
	for pip in "python3 -m pip" pip3 pip; do \
		has $$pip && exec $$pip "$$@" --upgrade --target "$$folder"; \
	done; \
	has python3 -m ensurepip && python3 -m venv "$$folder" && exec "$$folder/bin/pip" "$$@"; \
	echo "make: expected uv, pip or ensurepip, found none; install uv, or on Debian and Ubuntu run: sudo apt install python3-pip" >&2; \
	exit 1

# An existing .venv stays, unless its Python is too old for the package. The editable
# install is repeated only when a requirement changes.
$(READY): pyproject.toml constraints.txt .python-version | $(filter .uv/bin/uv,$(UV))
	@$(BIN)/python -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null || \
	"$(UV)" venv --clear --python "$(PYTHON)" .venv || { \
	echo "make: expected Python $(PYTHON), which uv could neither find nor download; install it, or run make PYTHON=/path/to/python" >&2; \
	exit 1; }
	@echo "Installing PyTorch, Flower and the tools into .venv: several GB and a few minutes, the first time only."
	"$(UV)" pip install --python $(BIN)/python -c constraints.txt -e '.[dev]'
	@touch $@

$(NEWEST_FLOWER): $(READY)
	$(BIN)/python -m tests.other_flower
	@touch $@
