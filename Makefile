# Targets create their virtual environment on first use.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DELETE_ON_ERROR:
.PHONY: install wheels demo docs test test-system test-slow test-gpu test-cuda test-windows test-cpus test-lowest test-newest test-transformers check unit processes simulations stand-in experiments one-byte-tuning worth campaign homes clean

# Without cached bytecode, every test process would compile all test files and parts of transformers again.
unexport PYTHONDONTWRITEBYTECODE

# The tested Python if it is installed, and otherwise the default one.
PYTHON ?= $(or $(shell command -v python$$(cat .python-version)),python3)
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
DOCS_VENV ?= .venv-docs
CUDA_VENV ?= .venv-cuda
WHEELS_VENV := .venv-wheels
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile
# Python compiles the few modules that are needed from these folders on first use.
RARELY_IMPORTED := tests?|SelfTest|_internal|transformers/models|fontTools|pygments/lexers|sympy/(physics|stats|parsing)
ONLY_FOR_DEVELOPMENT := mypyc?|debugpy|IPython|jedi|prompt_toolkit|wcwidth|pytorch_lightning|trl
# One thread per process, because the tests already run in parallel.
PYTEST := OMP_NUM_THREADS=1 $(BIN)/python -m pytest -q
WITH_DEVICES := tests/devices tests/training/inner/test_trainer.py tests/training/one_byte/test_devices.py
# Some tests wait for real sockets and timers, so one worker more than there are cores keeps all cores busy.
WORKERS := $(shell n=$$(getconf _NPROCESSORS_ONLN); echo $$((n < 8 ? n + 1 : 8)))
SYSTEM_FOLDERS = $(shell cat tests/system_folders.txt)
# Every worker imports every test file, so each suite leaves out the files that have none of its tests.
ONLY_SYSTEM = $(SYSTEM_FOLDERS) $(shell grep -rl --include 'test_*.py' '^pytestmark = .*mark\.system' tests)
UNIT = -n $(WORKERS) --dist worksteal tests $(ONLY_SYSTEM:%=--ignore %) -m "not system and not slow"
SYSTEM_FILES = $(sort $(shell find $(SYSTEM_FOLDERS) -name 'test_*.py') $(shell grep -rlE --include 'test_*.py' 'mark\.(system|sweep)' tests))
# A file runs in one worker, so the longest start first.
LONGEST = closed_runs differential_privacy stored_0_6_0 stewards late_join testnet real_size failed_seeds
LONGEST_FILES = $(foreach name,$(LONGEST),%/test_$(name).py)
first = $(filter $(LONGEST_FILES),$1) $(filter-out $(LONGEST_FILES),$1)
PROCESS_FILES = $(filter tests/process/% tests/loop/% tests/compatibility/%,$(SYSTEM_FILES))
SYSTEM = --dist loadfile --no-loadscope-reorder -m "system and not slow"

install: $(READY)  ## install the command as .venv/bin/gossamer

wheels: $(WHEELS_VENV)/.ready  ## wheels with the C kernels for Linux, macOS and Windows, in dist/. For one: PLATFORMS=win_amd64
	$(WHEELS_VENV)/bin/python scripts/build_wheels.py $(PLATFORMS)

demo: $(READY)  ## train four nodes and a single-node baseline on this machine (about three minutes)
	$(BIN)/gossamer testnet up --run examples/demo.toml --nodes 4 --alone 1 --fresh --dir demo
	@echo "To watch a swarm train in your browser, run $(BIN)/gossamer testnet up and open the address that it prints."

docs: $(DOCS_VENV)/.ready  ## build the manual into site/
	NO_MKDOCS_2_WARNING=1 $(DOCS_VENV)/bin/mkdocs build

test: $(READY)  ## lint, types, unit tests and short simulations
	$(MAKE) --jobs 2 check unit

test-system: $(READY)  ## sweeps, long simulations, and tests with real processes, routers, a browser or outside programs
	$(MAKE) --jobs 2 --keep-going processes simulations stand-in

test-slow: $(READY)  ## longer sweeps of what the other two cover; takes hours
	$(PYTEST) --stand-in $(WITH_DEVICES) -m slow
	$(PYTEST) -n auto tests -m slow

test-gpu: $(READY)  ## gossamer doctor --gpu, then the device tests and a comparison with other trainers on this machine's GPU
	@$(BIN)/gossamer doctor --gpu
	@$(BIN)/python -m benchmarks.throughput.gpu_report $(WITH_DEVICES)

# For some cards or cases: make test-cuda CARDS=rtx-2070 ARGS='-k streamed'
test-cuda: CARDS ?= $(shell $(PYTHON) -B -c 'from tests.cuda.cards import CARDS; print(*CARDS)')
test-cuda:  ## the trainer on cuda without a GPU, against a driver that computes nothing; Linux only
	@status=0; for card in $(CARDS); do venv=$(CUDA_VENV)/$$($(PYTHON) -B -m tests.cuda.cards $$card); echo "== $$card in $$venv"; \
		$(MAKE) -s $$venv/.ready && OMP_NUM_THREADS=1 $$venv/bin/python -m tests.cuda $$card pytest -qs -p no:logging --confcutdir tests/cuda tests/cuda $(ARGS) || status=1; \
	done; exit $$status

test-cpus: PLATFORMS := manylinux_2_28_x86_64 manylinux_2_28_aarch64
test-cpus: wheels  ## the kernels of the Linux wheels give equal results on ARM and older x86 CPUs, under qemu
	PYTHON=$(PYTHON) bash scripts/emulate_cpus.sh

# The kernels' DLLs come from the Windows wheel. The tests run one at a time, because each starts several processes.
test-windows: WINE_FOLDER ?= .venv-windows
test-windows: PLATFORMS := win_amd64
test-windows: $(READY) wheels  ## the platform tests, a mixed swarm, a testnet and an own loop under Wine (docs/STATUS.md)
	$(BIN)/python scripts/wine/install.py $(WINE_FOLDER)
	rm -rf build/windows
	$(BIN)/python -m zipfile -e "$$(ls -t dist/*-win_amd64.whl | sed -n 1p)" build/windows
	cp build/windows/gossamer/training/*.dll training/
	WINE_FOLDER=$(WINE_FOLDER) $(PYTEST) -rP tests/windows

# Run the unit and callback tests in a separate environment with the oldest or newest versions that pyproject.toml allows.
# torch is large, so test-lowest uses the pinned version. To choose one: make test-lowest TORCH=2.14.1
test-lowest: RESOLUTION := lowest-direct
test-newest: RESOLUTION := highest
test-lowest: TORCH ?= $(shell $(PYTHON) -B -c 'from training.devices.torch_builds import TORCH; print(TORCH)')
test-lowest test-newest: OTHER = .venv-$(@:test-%=%)
test-lowest test-newest:
	PYTHON=$(PYTHON) bash scripts/preflight.sh
	rm -rf $(OTHER)
	$(PYTHON) -m venv $(OTHER)
	$(OTHER)/bin/python -m pip install --quiet --disable-pip-version-check uv
	$(if $(TORCH),$(OTHER)/bin/python -m pip install --quiet --disable-pip-version-check --no-deps torch==$(TORCH))
	$(OTHER)/bin/uv pip install --quiet --python $(OTHER)/bin/python --resolution $(RESOLUTION) -e '.[dev]'
	OMP_NUM_THREADS=1 $(OTHER)/bin/python -m pytest -q $(UNIT)
	OMP_NUM_THREADS=1 $(OTHER)/bin/python -m pytest -q tests/callbacks

# The callback supports more versions of transformers than the huggingface extra does. This tests it with the lowest,
# or with another: make test-transformers TRANSFORMERS=5.17
test-transformers: TRANSFORMERS ?= $(shell sed -n 's/^VERSIONS = ">=\(.*\),.*/\1/p' gossamer/transformers.py)
test-transformers: $(READY)
	rm -rf .venv-transformers
	$(PIP) --no-warn-conflicts --target .venv-transformers transformers==$(TRANSFORMERS)
	PYTHONPATH=$(CURDIR)/.venv-transformers $(PYTEST) -W ignore::FutureWarning tests/callbacks/test_tr*.py tests/process/guides/test_trainers.py

# Without the links, mypy and import-linter would not find most of the package.
check: $(READY)
	@test -d gossamer/cli || { printf 'error: the checks need symbolic links\nfix:   %s\n' \
		'git config core.symlinks true && git checkout -- gossamer/{cli,gossip,netsim,node,p2p,training}'; exit 1; }
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/python scripts/wine/check_types.py
	$(BIN)/lint-imports --no-cache

unit: $(READY)
	$(PYTEST) $(UNIT)

# Each test starts several nodes, so only three run at a time. The tests of one file may share a swarm.
processes: $(READY)
	$(PYTEST) -n 3 $(SYSTEM) $(call first,$(PROCESS_FILES))

# These never wait, so they fill the cores while real nodes do. They also have no real timeouts to miss.
simulations: $(READY)
	nice -n 5 env $(PYTEST) -n 2 $(SYSTEM) $(call first,$(filter-out $(PROCESS_FILES),$(SYSTEM_FILES)))

# The stand-in device replaces torch's accelerator for a whole process, so its tests get their own.
stand-in: $(READY)
	$(PYTEST) --stand-in $(WITH_DEVICES) -m "not slow"

experiments: $(READY)  ## run the full experiments and write the tables and plots of docs/RESEARCH.md
	$(BIN)/python -m benchmarks.sim.experiments

one-byte-tuning: $(READY)  ## one-byte adapters against LoRA, MeZO and merges on slow links; resumable. Options: ARGS=--help
	for table in alone forward swarm links; do $(BIN)/python -m benchmarks.one_byte.fine_tuning $$table $(ARGS); done
	$(BIN)/python -m benchmarks.one_byte.fine_tuning alone --model pythia-70m --data prose $(ARGS)

campaign: $(READY)  ## 200 simulated swarms with random faults, and ten weeks of shifts
	$(BIN)/python -m benchmarks.endurance.campaign
	$(BIN)/python -m benchmarks.endurance.campaign --scenario adaptive-swarm-test
	$(BIN)/python -m benchmarks.endurance.week

worth: $(READY)  ## how many tuned machines a swarm is worth; resumable. Options: ARGS=--help
	$(BIN)/python -m benchmarks.quality.worth $(ARGS)

homes: $(READY)  ## three homes behind NAT routers fine-tune a model, in network namespaces; needs root. Options: ARGS=--help
	$(BIN)/python -m benchmarks.homes.walkthrough $(ARGS)

clean:
	rm -rf $(VENV) .venv-lowest .venv-newest .venv-transformers .venv-windows .venv-docs $(CUDA_VENV) $(WHEELS_VENV) build dist site demo swarm *.egg-info .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis

$(DOCS_VENV)/.ready: pyproject.toml constraints.txt
	test -x $(DOCS_VENV)/bin/python || $(PYTHON) -m venv $(DOCS_VENV)
	$(DOCS_VENV)/bin/python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]["docs"], sep="\n")' > $(DOCS_VENV)/requirements.txt
	$(DOCS_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile -c constraints.txt -r $(DOCS_VENV)/requirements.txt
	touch $@

# The folder names the version of torch, whose build on PyPI is for CUDA. All else is as new as pyproject.toml allows.
$(CUDA_VENV)/%/.ready: pyproject.toml
	test -x $(@D)/bin/python || $(PYTHON) -m venv $(@D)
	$(@D)/bin/python -m pip install --quiet --disable-pip-version-check uv
	$(@D)/bin/uv pip install --quiet --upgrade --python $(@D)/bin/python -r pyproject.toml --extra huggingface torch==$* pytest pytest-timeout pytest-trio
	touch $@

$(WHEELS_VENV)/.ready: constraints.txt
	test -x $(WHEELS_VENV)/bin/python || $(PYTHON) -m venv $(WHEELS_VENV)
	$(WHEELS_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -c constraints.txt packaging 'setuptools>=77' ziglang
	touch $@

# An environment of a Python before 3.14 is replaced.
# pip is upgraded first, because the version bundled with Python resolves three times more slowly.
# torch is installed separately, in the build for this machine's GPU and driver; without a GPU, pip's configuration decides.
# Some cards need an older torch, so its pin is dropped afterwards. scripts/requirements.py explains the other steps.
# Bytecode is compiled on all cores instead of serially by pip, skipping rarely imported modules and ignoring files that are
# not valid Python. Our own modules are included, or every start would recompile them under PYTHONDONTWRITEBYTECODE.
$(READY): .python-version pyproject.toml constraints.txt scripts/preflight.sh scripts/requirements.py scripts/kernel_build.py training/kernels.c training/kernels_avx2.h
	PYTHON=$(PYTHON) bash scripts/preflight.sh
	$(BIN)/python -c 'import annotationlib' 2>/dev/null || $(PYTHON) -m venv --clear $(VENV)
	$(PIP) $$(grep '^pip==' constraints.txt)
	torch=$$($(BIN)/python -P training/devices/torch_builds.py) && $(PIP) $$torch
	$(BIN)/python scripts/requirements.py dev > $(VENV)/requirements.txt
	grep -v '^torch==' constraints.txt > $(VENV)/constraints.txt
	$(PIP) --no-warn-conflicts -c $(VENV)/constraints.txt -r $(VENV)/requirements.txt
	$(PIP) --no-deps -c constraints.txt libp2p -e .
	$(BIN)/python -W ignore -m compileall -qq -j 0 -x '/($(RARELY_IMPORTED)|$(ONLY_FOR_DEVELOPMENT))/' $(VENV)/lib gossamer/common cli gossip netsim node p2p training || true
	touch $@
