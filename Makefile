# All targets set themselves up on a fresh machine that has Python 3.11 or newer.
VENV ?= .venv
BIN := $(VENV)/bin
PYTHON ?= $(shell for p in python3 python3.12 python3.11 python3.13; do \
	$$p -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo $$p && break; done)
QUICKSTART ?= runs/quickstart
# With EXTRAS=dev,audit-tpu, the tests also compile for TPUs.
EXTRAS ?= dev
# With libtpu installed, JAX would look for a TPU first.
export JAX_PLATFORMS ?= cpu
# Tests start many programs; without bytecode each would compile all its modules again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: install install-interop quickstart test test-fast test-thorough test-slow test-jobs test-draws \
	test-promised test-internals test-interop install-cuda test-cuda lint clean

install: $(BIN)/.dev

quickstart: $(BIN)/.core
	$(BIN)/python -m jaxdec --config=configs/quickstart.py --workdir=$(QUICKSTART)
	@echo "plots: $(QUICKSTART)/plots   curves: pip install tensorboard && tensorboard --logdir $(QUICKSTART)"

# Worksteal gives each process consecutive tests, which share their module's fixtures.
PYTEST = $(BIN)/python -m pytest -q -n auto --dist worksteal

# The linters use one core, so they run beside the tests.
test: $(BIN)/.dev
	$(MAKE) --no-print-directory -j2 lint test-fast

# XLA allocates many small objects, and compiles a fifth faster if glibc caches more of them.
test-fast test-thorough test-jobs test-promised test-internals test-interop test-cuda: \
	export GLIBC_TUNABLES ?= glibc.malloc.tcache_count=4096:glibc.malloc.mxfast=0

test-fast: $(BIN)/.dev
	$(PYTEST) -m "not slow and not thorough"

# Tests that take several seconds each. Like the fast tests, they need no root.
test-thorough: $(BIN)/.dev
	$(PYTEST) -m "thorough and not slow"

# All slow tests, and so all that CI leaves out, with the defaults of XLA and Python.
test-slow: export TEST_WITH_DEFAULTS = 1
test-slow: $(BIN)/.dev
	$(PYTEST) -m slow

# These two targets draw new random examples. All others use a fixed seed.
test-slow test-draws: export JAXDEC_SEED ?= $(shell date +%s)
DRAWS = tests/trainer/run_life_test.py tests/peers/faults_test.py

test-draws: $(BIN)/.dev
	$(PYTEST) $(DRAWS)

# The slow tests of old programs, workdirs and stores.
PROMISED = tests/compat \
	tests/engines/peers_test.py::test_unfinished_runs_of_protocol_1_continue \
	tests/engines/peers_test.py::test_unfinished_exact_averages_continue \
	tests/peers/protocol_test.py::test_a_store_of_format_1_opens \
	tests/training/checkpointing/fingerprint_test.py::test_a_fingerprint_of_version_0_2_still_matches
NOT_PROMISED = $(addprefix --deselect=,$(PROMISED))

test-promised: $(BIN)/.dev
	$(PYTEST) -m slow $(PROMISED)

# The other slow tests of every CI run: jobs on several hosts, faults,
# resuming, agreement of the execution modes, the manual and one notebook.
JOBS = tests/distributed tests/engines tests/training/checkpointing tests/training/*_test.py \
	tests/peers tests/trainer/finetune_test.py \
	tests/trainer/faults_test.py tests/trainer/loop_control_test.py tests/trainer/placements_test.py \
	tests/trainer/plain_loop_test.py tests/trainer/run_life_test.py \
	tests/algorithms/algorithms_test.py::test_execution_modes_agree_in_float32 \
	tests/trainer/train_test.py::test_a_mesh_of_any_shape_is_the_same_run \
	tests/trainer/train_test.py::test_a_model_mixed_in_place_makes_the_same_run \
	'tests/trainer/differential_test.py::test_a_mesh_matches_the_simulation[equinox-resnet-{}]' \
	tests/documentation_test.py \
	'tests/wheel_test.py::test_a_notebook_installs_an_uploaded_wheel_and_runs[momentum_bias]'

# .ci/check_install.py runs the README's examples from an installed wheel, and checks their accuracy too.
CHECKED = test_python_runs[README] or test_commands_run[README]

test-jobs: $(BIN)/.dev
	$(PYTEST) -m "slow and not weekly" $(JOBS) $(NOT_PROMISED) -k 'not ($(CHECKED))' \
		--deselect=tests/engines/stages_test.py \
		--deselect=tests/peers/faults_test.py::test_schedules_of_faults_break_no_invariant

# What another version of JAX is most likely to break: the tests that depend on its internals, and
# one test of each engine on separate hosts.
INTERNALS = tests/xla tests/nodes_test.py tests/replicas_test.py \
	tests/gossip/stack_inspection_test.py tests/trainer/phase_test.py \
	tests/trainer/shared_devices_test.py::test_an_exchange_can_be_vmapped_and_differentiated \
	tests/models/cudnn_test.py tests/engines/stages_test.py tests/gossip/sparse_test.py \
	tests/gossip/slices_test.py tests/data/prefetch_test.py tests/private_interfaces_test.py \
	tests/distributed/initialize_test.py::test_processes_on_one_gpu_share_its_memory \
	tests/trainer/fit_local_steps_test.py::test_sparse_updates_of_a_sharded_model_match_the_reference
ENGINES = tests/distributed/script_test.py::test_sigterm_to_the_mpi_launch_script_saves \
	'tests/engines/disks_test.py::test_a_run_resumes_after_a_kill_in_the_middle_of_a_save[async]'

test-internals: $(BIN)/.dev
	$(PYTEST) -m "not weekly" $(ENGINES) $(INTERNALS)

# Comparisons with transformers and PEFT. They download two small models, and never skip.
INTEROP = torch==2.13.0 transformers==5.27.1 peft==0.22.0

install-interop: $(BIN)/.interop

$(BIN)/.interop: $(BIN)/.dev Makefile
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile \
		-e '.[huggingface]' $(INTEROP)
	touch $@

test-interop: install-interop
	$(PYTEST) tests/interop/transformers_test.py

# XLA's CUDA compiler gets its own folder, because JAX would load it in every program of the tests.
install-cuda: $(VENV)/cuda/.installed

$(VENV)/cuda/.installed: $(BIN)/.dev
	version=$$($(BIN)/python -c 'import jaxlib.version as v; print(v.__version__)'); \
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --no-deps --upgrade \
		--target $(@D) jax-cuda12-plugin==$$version jax-cuda12-pjrt==$$version nvidia-cuda-nvcc-cu12
	touch $@

# Compiles steps for GPUs, which need not be present. These tests never skip.
# With CUDA_MARKS= the weekly ones run too.
CUDA_MARKS ?= not weekly

test-cuda: install-cuda
	PYTHONPATH=$(abspath $(VENV)/cuda) $(BIN)/python -m pytest -q -m "$(CUDA_MARKS)" \
		tests/cuda/*_test.py

lint: $(BIN)/.dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-logo

.PHONY: docs
docs: $(BIN)/.core
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[docs]'
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict
	@echo "the site: dist/site/index.html"

clean:
	rm -rf $(VENV) runs

$(BIN)/python:
	@test -n "$(PYTHON)" || { echo "error: Python 3.11 or newer is needed; set PYTHON=..."; exit 2; }
	$(PYTHON) -m venv $(VENV)

# The constraints hold the versions that were tested; other Pythons take what pyproject.toml allows.
$(BIN)/.core $(BIN)/.dev: $(BIN)/python pyproject.toml $(wildcard constraints/*.txt)
	tested=constraints/$$($(BIN)/python -c 'import sys; print("py%d%d.txt" % sys.version_info[:2])'); \
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile \
		$$(test -f $$tested && echo "-c $$tested") -e '.$(if $(filter %.dev,$@),[$(EXTRAS)])'
	touch $@ $(BIN)/.core
