# Tests the systems and libraries that docs/reference/limits.md lists, weekly and before a release.
name: Hosts

on:
  workflow_call:
  workflow_dispatch:
  schedule:
    - cron: "17 4 * * 2"

permissions:
  contents: read

jobs:
  part:
    strategy:
      fail-fast: false
      matrix:
        part: [hosts, aarch64]
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: rust:1.100-bookworm
      # The guests need namespaces, mounts and ptrace, but no KVM.
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y python3-dev python3-venv
      - run: .ci/run ${{ matrix.part }}
