# All targets set themselves up on a fresh machine that has Python 3.14 or 3.13.
VENV ?= .venv
BIN := $(VENV)/bin
PYTHON ?= $(shell for p in python3.14 python3.13; do $$p -c '' 2>/dev/null && echo $$p && break; done)
# A second environment has Colab's Python and the oldest JAX. uv finds or downloads its Python.
OLDEST := $(VENV)-oldest
OLDEST_PYTHON ?= 3.13
# A third has PyTorch, because JAX's CUDA plugin would load the libraries that come with it.
TORCH := $(VENV)-torch
# The core needs no library that lacks a build for the newest Python.
CORE_PYTHON ?= 3.15
# The number of slowest tests that each run of pytest prints.
DURATIONS ?= 5
QUICKSTART ?= runs/quickstart
# With EXTRAS=dev,audit-tpu, the tests also compile for TPUs.
EXTRAS ?= dev
# A command that wraps the tests on GPUs and provides NVIDIA's libraries, as a container does.
GPU_RUNNER ?=
# Without one, the libraries come from this extra: cuda12 or cuda13.
GPU_EXTRA ?= cuda12
# Further requirements for those libraries, such as an older cuDNN.
GPU_PACKAGES ?=
# Further arguments for pytest, such as a folder.
GPU_TESTS ?=
# Arguments for the benchmark, such as one of its parts.
GPU_BENCH ?=
# The Python of an existing environment. With it, test-gpu and bench-gpu install nothing.
GPU_PYTHON ?=
INTEROP := torch==2.16.0 transformers==5.27.1 peft==0.22.0

# With libtpu installed, JAX would look for a TPU first.
export JAX_PLATFORMS ?= cpu
# Tests start many programs; without bytecode each would compile all its modules again.
unexport PYTHONDONTWRITEBYTECODE
# XLA allocates many small objects, and compiles a fifth faster if glibc caches more of them.
test test-ci test-release test-all: export GLIBC_TUNABLES ?= glibc.malloc.tcache_count=4096:glibc.malloc.mxfast=0

.PHONY: install install-all quickstart lint docs clean
.PHONY: test test-ci test-release test-all test-core test-maxtext test-gpu test-gpu-release bench-gpu

install: $(BIN)/.dev

install-all: $(VENV)/cuda/.installed $(OLDEST)/cuda/.installed $(TORCH)/bin/.dev

quickstart: $(BIN)/.core
	$(BIN)/python -m jaxdec --config=configs/quickstart.py --workdir=$(QUICKSTART)
	@echo "plots: $(QUICKSTART)/plots   curves: pip install tensorboard && tensorboard --logdir $(QUICKSTART)"

# CONTRIBUTING.md explains the marks.
PYTEST_ARGUMENTS = -m pytest -q --durations=$(DURATIONS)
PYTEST = bin/python $(PYTEST_ARGUMENTS)
# Worksteal gives each process consecutive tests, which share their module's fixtures.
PARALLEL := -n auto --dist worksteal
# Jobs often wait for a network or a timeout, so they get more processes than there are cores.
CROWDED = -n $(shell expr $$(getconf _NPROCESSORS_ONLN) + 1) --dist worksteal
QUICK = $(PYTEST) $(PARALLEL) -m quick

test: $(BIN)/.dev
	$(VENV)/$(QUICK)

PLUGIN := $(if $(GPU_RUNNER),cuda,$(GPU_EXTRA))
with_plugin = PYTHONPATH=$(abspath $(1)/$(PLUGIN)) $(GPU_RUNNER) $(1)/bin/python
WITH_GPU := $(if $(GPU_PYTHON),$(GPU_RUNNER) $(GPU_PYTHON),$(call with_plugin,$(VENV)))
# These tests run one at a time, because they share the cards.
on_gpus = TEST_ON_GPUS=1 $(1) $(PYTEST_ARGUMENTS) -m "$(2)" $(GPU_TESTS)

test-gpu: $(if $(GPU_PYTHON),,$(VENV)/$(PLUGIN)/.installed)
	$(call on_gpus,$(WITH_GPU),not gpu(long=True))

bench-gpu: $(if $(GPU_PYTHON),,$(VENV)/$(PLUGIN)/.installed $(TORCH)/bin/.dev)
	JAX_PLATFORMS=cuda,cpu $(WITH_GPU) -m experiments.gpu.run \
		$(if $(GPU_PYTHON),,--torch-python=$(TORCH)/bin/python) $(GPU_BENCH)

test-gpu-release: $(VENV)/$(PLUGIN)/.installed $(OLDEST)/$(PLUGIN)/.installed
	@failed=0; \
	$(call on_gpus,$(call with_plugin,$(VENV)),gpu(long=True)) || failed=1; \
	$(call on_gpus,$(call with_plugin,$(OLDEST)),oldest) || failed=1; \
	exit $$failed

# A recipe that names $(MAKE) itself would run even under `make -n`.
SUBMAKE = $(MAKE) --no-print-directory

test-ci test-release test-all: DURATIONS = 30
test-ci: ALSO := and not weekly
test-ci: ON_OLDEST := oldest and not (slow or hosts)
test-ci: WITH_CUDA := $(VENV)
test-all: ON_OLDEST := oldest or not (slow or weekly or hosts)
test-all: $(BIN)/.keras
test-all: WITH_CUDA := $(VENV) $(OLDEST)
test-all: export JAXDEC_SEED ?= $(shell date +%s)

# The other environments and the CUDA compiler run in the background, and their output is printed last.
# Every step runs even if an earlier one has failed, so that one run shows all failures.
test-ci test-all: install-all
	@failed=0; log=$$(mktemp); \
	{ \
		$(OLDEST)/$(PYTEST) -m "($(ON_OLDEST)) and not (quick or cuda or torch) $(ALSO)" || failed=1; \
		$(TORCH)/$(PYTEST) -m "torch $(ALSO)" || failed=1; \
		for venv in $(WITH_CUDA); do \
			PYTHONPATH=$$(realpath $$venv/cuda) $$venv/$(PYTEST) -m "cuda $(ALSO)" tests/cuda || failed=1; \
		done; \
		exit $$failed; \
	} >$$log 2>&1 & \
	$(SUBMAKE) --keep-going lint test || failed=1; \
	$(OLDEST)/$(QUICK) || failed=1; \
	$(VENV)/$(PYTEST) $(CROWDED) -m "not (quick or cuda or torch) $(ALSO)" || failed=1; \
	wait $$! || failed=1; \
	cat $$log; rm $$log; \
	exit $$failed

# With CI set, a test that lacks root or a program fails instead of skipping.
test-release: export CI := true
test-release: export PATH := $(PATH):/usr/sbin:/sbin
test-release: ON_OLDEST := (oldest or not (slow or hosts)) and not (quick or weekly or cuda or torch)
test-release: $(BIN)/.keras $(VENV)/cuda/.installed $(OLDEST)/bin/.dev $(TORCH)/bin/.dev
	@failed=0; \
	$(VENV)/$(PYTEST) $(PARALLEL) -m "release and not cuda" || failed=1; \
	PYTHONPATH=$(abspath $(VENV)/cuda) $(VENV)/$(PYTEST) $(PARALLEL) -m "release and cuda" tests/cuda || failed=1; \
	$(OLDEST)/$(PYTEST) $(PARALLEL) -m "$(ON_OLDEST)" || failed=1; \
	$(TORCH)/$(PYTEST) $(PARALLEL) -m "release and torch" || failed=1; \
	$(SUBMAKE) test-maxtext || failed=1; \
	.ci/with-emulator test-gpu-release || failed=1; \
	exit $$failed

# These two have their own environments. Without constraints, JAX and optax are the newest releases.
test-core: | $(BIN)/uv
	$(BIN)/uv venv --quiet --clear --python $(CORE_PYTHON) $(VENV)-core
	$(call install,$(VENV)-core) $(TESTED) jax optax
	$(call install,$(VENV)-core) --no-deps .
	$(VENV)-core/bin/python .ci/check_core.py

test-maxtext: | $(BIN)/uv
	$(BIN)/uv venv --quiet --clear --python $(BIN)/python $(VENV)-maxtext
	$(call install,$(VENV)-maxtext) $(TESTED) . -r experiments/maxtext/requirements.txt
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
	rm -rf $(VENV) $(OLDEST) $(TORCH) $(VENV)-core $(VENV)-maxtext runs

# uv does not read pip's settings, such as a folder with a build of PyTorch for CPUs.
install = $(BIN)/uv pip install --quiet --python $(1)/bin/python $(addprefix --find-links=,$(PIP_FIND_LINKS))
TESTED := $(addprefix --constraint=,$(wildcard constraints/newest.txt))
jaxlib = $$($(1)/bin/python -c 'import jaxlib.version as v; print(v.__version__)')
REQUIREMENTS := pyproject.toml $(wildcard constraints/*.txt)

$(BIN)/uv:
	@test -n "$(PYTHON)" || { echo "error: Python 3.14 or 3.13 is needed; run uv python install 3.14, or set PYTHON=..."; exit 2; }
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check 'uv>=0.8'

$(BIN)/.core $(BIN)/.dev: $(REQUIREMENTS) | $(BIN)/uv
	$(call install,$(VENV)) $(TESTED) -e '.$(if $(filter %.dev,$@),[$(EXTRAS)])'
	touch $@ $(BIN)/.core

$(BIN)/.keras: $(BIN)/.dev
	$(call install,$(VENV)) $(TESTED) keras
	touch $@

$(OLDEST)/bin/python: | $(BIN)/uv
	$(BIN)/uv venv --quiet --seed --python $(OLDEST_PYTHON) $(OLDEST)

$(OLDEST)/bin/.dev: $(REQUIREMENTS) | $(OLDEST)/bin/python
	$(call install,$(OLDEST)) --constraint=constraints/oldest.txt -e '.[dev]'
	touch $@

$(TORCH)/bin/.dev: $(REQUIREMENTS) Makefile | $(BIN)/uv
	$(BIN)/uv venv --quiet --clear --python $(BIN)/python $(TORCH)
	$(call install,$(TORCH)) $(TESTED) -e '.[dev]' $(INTEROP)
	touch $@

# XLA's CUDA compiler gets its own folder, because JAX would load it in every program of the tests.
%/cuda/.installed: %/bin/.dev
	version=$(call jaxlib,$*); \
	$(call install,$*) --no-deps --upgrade --target $(@D) \
		jax-cuda12-plugin==$$version jax-cuda12-pjrt==$$version nvidia-cuda-nvcc-cu12
	touch $@

# This folder has NVIDIA's libraries too, which take several gigabytes.
%/$(GPU_EXTRA)/.installed: %/bin/.dev
	@command -v nvidia-smi >/dev/null || { echo "error: there is no nvidia-smi; these tests need an NVIDIA GPU and its driver"; exit 2; }
	$(call install,$*) --upgrade --target $(@D) "jax-$(GPU_EXTRA)-plugin[with-cuda]==$(call jaxlib,$*)" $(GPU_PACKAGES)
	touch $@
