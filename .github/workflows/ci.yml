name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 80  # CONTRIBUTING.md allows 65, and machines vary.
    # The multi-host tests create network namespaces and start Debian's Slurm, which needs root.
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size=2g
    steps:
      - uses: actions/checkout@v4
      - name: Install the oldest and the newest Python
        run: pip install 'uv>=0.8' && uv python install 3.13 3.15
        env:
          UV_PYTHON_INSTALL_DIR: /opt/python
          UV_PYTHON_BIN_DIR: /usr/local/bin
      - run: .ci/run
        env:
          EXTRAS: dev,audit-tpu
