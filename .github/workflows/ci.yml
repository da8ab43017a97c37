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
      image: buildpack-deps:bookworm
      options: --init --privileged  # the fault tests create network namespaces and file systems
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run ${{ matrix.part }}

  containers:
    runs-on: ubuntu-24.04  # has Docker, Compose, kind and kubectl
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: pipx install '.[node]'
      - run: tests/deploy/with_docker.sh

  packages:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - run: make dist
      - name: Check that the tag names the version
        run: ls dist/*-"${GITHUB_REF_NAME#v}".tar.gz
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: dist/
