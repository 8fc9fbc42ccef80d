# Builds the files of a release from a tag, and leaves them in the artifact "release". It publishes
# nothing: CONTRIBUTING.md has those commands. scripts/release runs the same steps on any machine.
# To rehearse a release, start this workflow by hand on a branch, which builds the same artifact.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    outputs:
      tag: ${{ steps.tag.outputs.tag }}
    steps:
      - uses: actions/checkout@v5
      - id: tag
        run: |
          tag=$GITHUB_REF_NAME
          if [ "$GITHUB_REF_TYPE" != tag ]; then
            tag=v$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          fi
          scripts/release "$tag" version
          echo "tag=$tag" >>"$GITHUB_OUTPUT"

  check:
    needs: version
    uses: ./.github/workflows/ci.yml

  hosts:
    needs: version
    uses: ./.github/workflows/hosts.yml

  build:
    needs: version
    strategy:
      fail-fast: false
      matrix:
        include:
          - { part: python, machine: ubuntu-24.04 }
          - { part: python, machine: ubuntu-24.04-arm }
          - { part: c, machine: ubuntu-24.04 }
          - { part: c, machine: ubuntu-24.04-arm }
          - { part: image, machine: ubuntu-24.04 }
          - { part: crates, machine: ubuntu-24.04 }
          - { part: site, machine: ubuntu-24.04 }
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 90
    env:
      TAG: ${{ needs.version.outputs.tag }}
    steps:
      - uses: actions/checkout@v5
      - run: rustup default 1.100 && sudo apt-get update
      - if: matrix.part == 'image'
        uses: mamba-org/setup-micromamba@v2
      - if: matrix.part == 'site'
        run: sudo apt-get install -y doxygen
      - run: scripts/release "$TAG" ${{ matrix.part }}
      - if: matrix.part == 'python'
        run: scripts/release "$TAG" install
      - uses: actions/upload-artifact@v4
        with:
          name: part-${{ matrix.part }}-${{ matrix.machine }}
          path: target/dist
          if-no-files-found: error

  debian:
    needs: version
    strategy:
      fail-fast: false
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 90
    # The package depends on the versions of this system, which is older than Debian 12.
    container: ubuntu:22.04
    env:
      TAG: ${{ needs.version.outputs.tag }}
      DEBIAN_FRONTEND: noninteractive
    steps:
      # Without git, the checkout would lack the commit whose author becomes the maintainer.
      - run: apt-get update && apt-get install -y build-essential curl git pkg-config python3-venv
      - run: |
          curl --proto '=https' -fsS -o /tmp/rustup.sh https://sh.rustup.rs
          sh /tmp/rustup.sh -y --profile minimal --default-toolchain 1.100
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$PWD"
      - run: scripts/release "$TAG" debian
      - uses: actions/upload-artifact@v4
        with:
          name: part-debian-${{ matrix.machine }}
          path: target/dist
          if-no-files-found: error

  # This test boots a system of its own, which the container can't do.
  test-package:
    needs: debian
    # One processor's package is tested even if the other's has failed to build.
    if: ${{ !cancelled() }}
    strategy:
      fail-fast: false
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with:
          name: part-debian-${{ matrix.machine }}
          path: target/dist
      - run: sudo apt-get update && sudo apt-get install -y debian-archive-keyring debootstrap systemd-container
      - run: sudo systemd-run --scope --property Delegate=yes scripts/packaging/test-package target/dist/*.deb

  collect:
    needs: [version, check, hosts, build, test-package]
    runs-on: ubuntu-24.04
    env:
      TAG: ${{ needs.version.outputs.tag }}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with:
          pattern: part-*
          merge-multiple: true
          path: target/dist
      - run: scripts/release "$TAG" checksums
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/dist
