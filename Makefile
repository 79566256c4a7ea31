# All targets set themselves up on a fresh machine that has Python 3.11 or newer.
VENV ?= .venv
BIN := $(VENV)/bin
# The newest JAX needs Python 3.12.
PYTHON ?= $(shell for p in python3.12 python3.13 python3.11 python3; do \
	$$p -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo $$p && break; done)
# A second environment has the oldest JAX and PyTorch. uv finds or downloads its Python.
OLDEST := $(VENV)-oldest
OLDEST_PYTHON ?= 3.11
# A third is what `make test` itself installs with that Python.
PLAIN := $(OLDEST)-plain
# The number of slowest tests that `make test` prints.
DURATIONS ?= 5
QUICKSTART ?= runs/quickstart
# With EXTRAS=dev,audit-tpu, the tests also compile for TPUs.
EXTRAS ?= dev
INTEROP := torch==2.13.0 transformers==5.27.1 peft==0.22.0

# With libtpu installed, JAX would look for a TPU first.
export JAX_PLATFORMS ?= cpu
# Tests start many programs; without bytecode each would compile all its modules again.
unexport PYTHONDONTWRITEBYTECODE
# XLA allocates many small objects, and compiles a fifth faster if glibc caches more of them.
test test-ci test-all: export GLIBC_TUNABLES ?= glibc.malloc.tcache_count=4096:glibc.malloc.mxfast=0

.PHONY: install install-all quickstart test test-ci test-all test-core test-maxtext lint docs clean

install: $(BIN)/.dev

install-all: $(VENV)/cuda/.installed $(OLDEST)/cuda/.installed

quickstart: $(BIN)/.core
	$(BIN)/python -m jaxdec --config=configs/quickstart.py --workdir=$(QUICKSTART)
	@echo "plots: $(QUICKSTART)/plots   curves: pip install tensorboard && tensorboard --logdir $(QUICKSTART)"

# CONTRIBUTING.md explains the marks.
DAILY := not (slow or weekly or hosts or cuda or torch)
PYTEST := bin/python -m pytest -q
# Worksteal gives each process consecutive tests, which share their module's fixtures.
PARALLEL := -n auto --dist worksteal
# Jobs often wait for a network or a timeout, so they get more processes than there are cores.
CROWDED = -n $(shell expr $$(getconf _NPROCESSORS_ONLN) + 1) --dist worksteal

test: $(BIN)/.dev lint
	$(VENV)/$(PYTEST) $(PARALLEL) --durations=$(DURATIONS) -m "$(DAILY)"

# A recipe that names $(MAKE) itself would run even under `make -n`.
MAKE_TEST = $(MAKE) --no-print-directory test DURATIONS=15

# On the oldest JAX, the slow tests and the CUDA compiler run only weekly.
test-ci: ALSO := and not weekly
test-ci: ON_OLDEST := (oldest and hosts) or torch
test-ci: WITH_CUDA := $(VENV)
test-all: ON_OLDEST := (oldest and not ($(DAILY))) or torch
test-all: WITH_CUDA := $(VENV) $(OLDEST)
test-all: export JAXDEC_SEED ?= $(shell date +%s)

# PyTorch's environment and the CUDA compiler run in the background, and their output is printed last.
# Every step runs even if an earlier one has failed, so that one run shows all failures.
test-ci test-all: install-all
	@failed=0; log=$$(mktemp); \
	{ \
		$(OLDEST)/$(PYTEST) --durations=15 -m "($(ON_OLDEST)) $(ALSO)" || failed=1; \
		for venv in $(WITH_CUDA); do \
			PYTHONPATH=$$(realpath $$venv/cuda) \
				$$venv/$(PYTEST) --durations=10 -m "cuda $(ALSO)" tests/cuda || failed=1; \
		done; \
		exit $$failed; \
	} >$$log 2>&1 & \
	$(MAKE_TEST) || failed=1; \
	$(MAKE_TEST) VENV=$(PLAIN) PYTHON=$(OLDEST)/bin/python EXTRAS=dev || failed=1; \
	$(VENV)/$(PYTEST) $(CROWDED) --durations=60 \
		-m "not ($(DAILY)) and not (cuda or torch) $(ALSO)" || failed=1; \
	wait $$! || failed=1; \
	cat $$log; rm $$log; \
	exit $$failed

# These two have their own environments. Without constraints, JAX and optax are the newest releases.
test-core: | $(BIN)/uv
	$(BIN)/uv venv --quiet --clear --python $(BIN)/python $(VENV)-core
	$(call install,$(VENV)-core) $(call tested,$(VENV)) jax optax
	$(call install,$(VENV)-core) --no-deps .
	$(VENV)-core/bin/python .ci/check_core.py

test-maxtext: | $(BIN)/uv
	$(BIN)/uv venv --quiet --clear --python 3.12 $(VENV)-maxtext
	$(call install,$(VENV)-maxtext) --constraint=constraints/py312.txt . -r experiments/maxtext/requirements.txt
	$(VENV)-maxtext/bin/python -m experiments.maxtext.check $(VENV)-maxtext/runs

lint: $(BIN)/.dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-logo

docs: $(BIN)/.core
	$(call install,$(VENV)) -e '.[docs]'
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict
	@echo "the site: dist/site/index.html"

clean:
	rm -rf $(VENV) $(OLDEST) $(PLAIN) $(VENV)-core $(VENV)-maxtext runs

# uv does not read pip's settings, such as a folder with a build of PyTorch for CPUs.
install = $(BIN)/uv pip install --quiet --python $(1)/bin/python $(addprefix --find-links=,$(PIP_FIND_LINKS))
# The constraints hold the versions that were tested; other Pythons take what pyproject.toml allows.
tested = $(addprefix --constraint=,$(wildcard constraints/$(shell \
	$(1)/bin/python -c 'import sys; print("py%d%d.txt" % sys.version_info[:2])')))
REQUIREMENTS := pyproject.toml $(wildcard constraints/*.txt)

$(BIN)/uv:
	@test -n "$(PYTHON)" || { echo "error: Python 3.11 or newer is needed; set PYTHON=..."; exit 2; }
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check 'uv>=0.8'

$(BIN)/.core $(BIN)/.dev: $(REQUIREMENTS) | $(BIN)/uv
	$(call install,$(VENV)) $(call tested,$(VENV)) -e '.$(if $(filter %.dev,$@),[$(EXTRAS)])'
	touch $@ $(BIN)/.core

$(OLDEST)/bin/python: | $(BIN)/uv
	$(BIN)/uv venv --quiet --seed --python $(OLDEST_PYTHON) $(OLDEST)

$(OLDEST)/bin/.dev: $(REQUIREMENTS) Makefile | $(OLDEST)/bin/python
	$(call install,$(OLDEST)) $(call tested,$(OLDEST)) -e '.[dev]'
	$(call install,$(OLDEST)) -e '.[huggingface]' $(INTEROP)
	touch $@

# XLA's CUDA compiler gets its own folder, because JAX would load it in every program of the tests.
%/cuda/.installed: %/bin/.dev
	version=$$($*/bin/python -c 'import jaxlib.version as v; print(v.__version__)'); \
	$(call install,$*) --no-deps --upgrade --target $(@D) \
		jax-cuda12-plugin==$$version jax-cuda12-pjrt==$$version nvidia-cuda-nvcc-cu12
	touch $@
