name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        part: [core, surroundings, pythons]
    container:
      image: python:3.14-bookworm
      options: --init --privileged  # the fault tests create network namespaces and file systems
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # tests unpack earlier releases
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v4
        with:
          node-version: 26  # the JavaScript example needs it, and Debian 12 has 18
      - run: git config --global --add safe.directory "$PWD"
      - name: Check that the history is whole, because .ci/run skips the tests of releases without it
        run: git cat-file -e 'c6088e5^{commit}'  # 0.1.0
      - run: .ci/run ${{ matrix.part }}

  containers:
    runs-on: ubuntu-24.04  # has Docker, Compose, kind and kubectl
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install '.[node]'
      - run: tests/deploy/with_docker.sh

  macos:
    runs-on: macos-15
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install --constraint constraints.txt '.[parquet,sim,test-core]'
      - run: pytest tests/platforms -k darwin

  windows:
    runs-on: windows-2025
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: Vampire/setup-wsl@v6
        with:
          distribution: Ubuntu-24.04
          additional-packages: pipx
      - run: pip install --constraint constraints.txt '.[parquet,test-core]'
      - name: Install the nodes in WSL 2
        shell: wsl-bash {0}
        run: pipx run uv venv --seed ~/cute && ~/cute/bin/pip install --constraint constraints.txt .
      - name: Test the client and the commands against them
        shell: bash
        env:
          TEST_SERVERS: http://127.0.0.1:8101,http://127.0.0.1:8102,http://127.0.0.1:8103
        run: |
          wsl --distribution Ubuntu-24.04 --cd '~' cute/bin/cute up &
          curl --fail --retry 60 --retry-delay 1 --retry-all-errors 127.0.0.1:8101/readyz
          pytest --confcutdir tests/platforms tests/platforms -k win32

  packages:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make dist
      - name: Check that the tag names the version
        run: ls dist/*-"${GITHUB_REF_NAME#v}".tar.gz
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: dist/

  release:
    needs: [packages, containers]
    permissions:
      contents: write
      packages: write
    uses: ./.github/workflows/release.yml
