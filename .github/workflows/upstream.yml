# Runs the tests, also those that CI leaves out, with the latest releases of the dependencies. If this
# passes above the bounds in pyproject.toml, they can be raised as CONTRIBUTING.md describes.
name: Upstream

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  latest:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    # The multi-host tests create network namespaces and start Debian's Slurm, which needs root.
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size=2g
    env:
      TEST_WITH_DEFAULTS: 1  # of XLA and Python
      GLIBC_TUNABLES: ""
      PYTEST_ADDOPTS: --deselect=tests/install_test.py::test_an_upper_bound_is_the_newest_tested_version
    steps:
      - uses: actions/checkout@v4
      - name: Remove the upper bounds, and the constraints of the newest versions
        run: sed -i -E 's/,<=[0-9.]+"/"/; /"(flax|optax)>/s/,<[0-9.]+"/"/' pyproject.toml && rm constraints/newest.txt
      - run: .ci/install-packages
      - run: python .ci/check_install.py
      - run: make EXTRAS=dev,audit-tpu test-all
        if: ${{ !cancelled() }}
      - run: make --keep-going test-core test-maxtext
        if: ${{ !cancelled() }}
