# Builds the files of a release from a tag, and leaves them in the artifact "release". It publishes
# nothing: CONTRIBUTING.md has those commands. scripts/release runs the same steps on any machine.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - run: scripts/release "$GITHUB_REF_NAME" version

  check:
    needs: version
    uses: ./.github/workflows/ci.yml

  hosts:
    needs: version
    uses: ./.github/workflows/hosts.yml

  build:
    needs: version
    strategy:
      matrix:
        include:
          - { part: python, machine: ubuntu-24.04 }
          - { part: python, machine: ubuntu-24.04-arm }
          - { part: c, machine: ubuntu-24.04 }
          - { part: c, machine: ubuntu-24.04-arm }
          # The package depends on the versions of this system, which is older than Debian 12.
          - { part: debian, machine: ubuntu-22.04 }
          - { part: debian, machine: ubuntu-22.04-arm }
          - { part: image, machine: ubuntu-24.04 }
          - { part: crates, machine: ubuntu-24.04 }
          - { part: site, machine: ubuntu-24.04 }
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - run: rustup default 1.95 && sudo apt-get update
      - if: matrix.part == 'debian'
        run: sudo apt-get install -y debian-archive-keyring debootstrap systemd-container
      - if: matrix.part == 'image'
        uses: mamba-org/setup-micromamba@v2
      - if: matrix.part == 'site'
        run: sudo apt-get install -y doxygen
      - run: scripts/release "$GITHUB_REF_NAME" ${{ matrix.part }}
      - if: matrix.part == 'python'
        run: scripts/release "$GITHUB_REF_NAME" install
      - if: matrix.part == 'debian'
        run: sudo systemd-run --scope --property Delegate=yes scripts/packaging/test-package target/dist/*.deb
      - uses: actions/upload-artifact@v4
        with:
          name: part-${{ matrix.part }}-${{ matrix.machine }}
          path: target/dist
          if-no-files-found: error

  collect:
    needs: [check, hosts, build]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with:
          pattern: part-*
          merge-multiple: true
          path: target/dist
      - run: scripts/release "$GITHUB_REF_NAME" checksums
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/dist
