# This workflow has not yet run on a hosted runner, and no test has run on macOS or on real Windows.
name: Tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.ref }}
  cancel-in-progress: true

env:
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - name: Run all tests, as root for the network namespaces
        run: sudo --preserve-env=PIP_EXTRA_INDEX_URL env "PATH=$PATH" "PYTHON=$(command -v python)" .ci/run

  platform:
    strategy:
      fail-fast: false
      matrix:
        include:
          - os: windows-latest
            tests: tests/windows/native
          - os: macos-latest
            tests: tests/training/test_kernels.py
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Install
        run: |
          python -m pip install --upgrade -c constraints.txt pip
          python scripts/requirements.py dev > requirements.txt
          python -m pip install -c constraints.txt -r requirements.txt
          python -m pip install --no-deps -c constraints.txt libp2p -e .
      - name: Test the code that depends on the platform
        run: >-
          python -m pytest -q -m "not slow" ${{ matrix.tests }}
          tests/common/system/test_files.py tests/common/system/test_shell.py
          tests/node/daemon/control/test_endpoints.py tests/training/test_kernel_loading.py
          tests/p2p/libp2p/tcp/test_dialled_socket.py
      - name: Train a swarm of two nodes
        run: gossamer testnet up --run examples/demo.toml --nodes 2 --dir demo --device cpu
