# Every target makes its own virtual environment first; once it is there, that costs nothing.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DELETE_ON_ERROR:
.PHONY: install demo compare quick test test-full test-lowest test-newest check unit conformance processes bench experiments one-byte-learning quality fine-tuning campaign homes clean

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile
PYTEST := $(BIN)/python -m pytest -q
WITH_PROCESSES := tests/benchmarks tests/compatibility tests/interop tests/process
PARALLEL := -n auto --maxprocesses 8 --dist worksteal
QUICK := $(PARALLEL) tests -m "not process and not slow and not sim" --ignore tests/conformance
UNIT := $(PARALLEL) tests -m "not process and not slow" --ignore tests/conformance

install: $(READY)  ## the command, as .venv/bin/gossamer

demo: $(READY)  ## four nodes and one alone train on this machine, merge and report: three to nine minutes
	$(BIN)/gossamer testnet up --run examples/demo.toml --nodes 4 --alone 1 --fresh --dir demo
	@echo "To watch a swarm in your browser while it trains: $(BIN)/gossamer testnet up, and open the page that it names."

compare: $(READY)  ## is the merged model better than the best node alone, and than plain averaging? three seeds
	$(BIN)/python -m benchmarks.quality.compare examples/compare.toml

quick: check  ## lint, types, and the tests without simulated swarms or processes
	OMP_NUM_THREADS=1 $(PYTEST) $(QUICK)

# Beside the tests with processes, which wait half of the time, there is room for what waits for nothing.
test: $(READY)  ## what every change must pass
	$(MAKE) --jobs 2 processes check conformance
	$(MAKE) unit

test-full: check  ## everything, the slow tests included
	$(PYTEST) tests

# The unit tests with the lowest versions that pyproject.toml allows, or with the newest that there are, in an environment
# of its own. torch, which is large, is the tested one in both unless named: make test-lowest TORCH=2.6.0
test-lowest: RESOLUTION := lowest-direct
test-newest: RESOLUTION := highest
test-lowest test-newest: TORCH ?= $(shell sed -n 's/^torch==//p' constraints.txt)
test-lowest test-newest: OTHER = .venv-$(@:test-%=%)
test-lowest test-newest:
	PYTHON=$(PYTHON) bash scripts/preflight.sh
	rm -rf $(OTHER)
	$(PYTHON) -m venv $(OTHER)
	$(OTHER)/bin/python -m pip install --quiet --disable-pip-version-check uv
	$(OTHER)/bin/python -m pip install --quiet --disable-pip-version-check --no-deps torch==$(TORCH)
	$(OTHER)/bin/uv pip install --quiet --python $(OTHER)/bin/python --resolution $(RESOLUTION) -e '.[dev]'
	OMP_NUM_THREADS=1 $(OTHER)/bin/python -m pytest -q $(UNIT)

check: $(READY)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache

# Each process computes on one thread: the processes are the parallelism.
unit: $(READY)
	OMP_NUM_THREADS=1 $(PYTEST) $(UNIT)

conformance: $(READY)
	$(PYTEST) tests/conformance -m "not process and not slow"

# Three files at a time: most of them wait for something half of the time. In this order no long one is left to the end.
# Only the folders that have such tests are named: to read all tests takes most of a minute.
processes: $(READY)
	$(PYTEST) -n 3 --dist loadfile --no-loadscope-reorder $(WITH_PROCESSES) -m "process and not slow"

bench: $(READY)  ## every promised figure; another simulator tells how quick this machine is
	$(PIP) -c constraints.txt gossipy-dfl
	$(BIN)/python -m benchmarks

experiments: $(READY)  ## the published findings of docs/EXPERIMENTS.md, in full; it writes their tables and pictures
	$(BIN)/python -m benchmarks.sim.experiments

one-byte-learning: $(READY)  ## one byte per probe against fp32 MeZO on text, four nodes against one; what is done is kept
	$(BIN)/python -m benchmarks.one_byte.learning

campaign: $(READY)  ## 500 hours of small swarms in which anything may go wrong; what is done is kept
	$(BIN)/python -m benchmarks.endurance.campaign

quality: $(READY)  ## method by method, how well a swarm trains over home links beside data-parallel training; what is done is kept
	$(BIN)/python -m benchmarks.quality.methods
	$(BIN)/python -m benchmarks.quality.uneven_members
	$(BIN)/python -m benchmarks.quality.larger_model

fine-tuning: $(READY)  ## how much of data-parallel training a swarm keeps when it fine-tunes a pretrained model; what is done is kept
	$(BIN)/python -m benchmarks.quality.fine_tuning

homes: $(READY)  ## three homes behind NAT routers fine-tune a model, in network namespaces; needs root. Options: ARGS=--help
	$(BIN)/python -m benchmarks.homes.walkthrough $(ARGS)

clean:
	rm -rf $(VENV) .venv-lowest .venv-newest demo swarm one-byte-learning *.egg-info .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis

# torch comes first and by itself, in the build that this machine's GPU and driver can run; without a GPU, in the one that
# pip's configuration decides.
# A pip as old as Python's own takes three times as long to choose versions. Any pip compiles one module after the other,
# so all cores do that in its place, but for what is hardly ever imported: a third of the time. What comes with a package
# and is no Python of today stays as it is. Our own modules are compiled with them: where Python is told to leave nothing
# beside what it imports, every start would do that anew.
# Of what is installed nothing is compiled, but for the arithmetic of merges: scripts/requirements.py says why that takes
# three steps.
$(READY): pyproject.toml constraints.txt scripts/preflight.sh scripts/requirements.py setup.py training/kernels.c
	PYTHON=$(PYTHON) bash scripts/preflight.sh
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(PIP) $$(grep '^pip==' constraints.txt)
	torch=$$($(BIN)/python -P training/devices/torch_builds.py) && $(PIP) $$torch
	$(BIN)/python scripts/requirements.py dev > $(VENV)/requirements.txt
	$(PIP) --no-warn-conflicts -c constraints.txt -r $(VENV)/requirements.txt
	$(PIP) --no-deps -c constraints.txt libp2p -e .
	$(BIN)/python -m compileall -qq -j 0 -x '/(tests?|SelfTest|_internal|transformers/models)/' $(VENV)/lib gossamer/common cli gossip netsim node p2p training || true
	touch $@
