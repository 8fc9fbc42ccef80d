name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  check:
    uses: ./.github/workflows/ci.yml

  package:
    strategy:
      matrix:
        # The C library of these machines is older than that of Debian 12.
        machine: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.machine }}
    steps:
      - uses: actions/checkout@v5
      - run: sudo apt-get update && sudo apt-get install -y debian-archive-keyring debootstrap systemd-container
      - run: rustup default 1.95 && cargo install cargo-deb --locked
      # The author of the released commit is the maintainer of the package.
      - run: DEBFULLNAME=$(git log -1 --format=%an) DEBEMAIL=$(git log -1 --format=%ae) scripts/package
      - run: test "$(target/release/mcomp --version)" = "mcomp ${GITHUB_REF_NAME#v}"
      - run: sudo systemd-run --scope --property Delegate=yes scripts/test-package target/debian/*.deb
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.machine }}
          path: target/debian/*.deb

  wheel:
    strategy:
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.machine }}
    steps:
      - uses: actions/checkout@v5
      - run: rustup default 1.95
      - run: scripts/wheel
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-${{ matrix.machine }}
          path: target/wheels/*.whl

  publish:
    needs: [check, package, wheel]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
      - name: Publish the image
        run: |
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
          docker build -f deploy/container/Dockerfile -t "$image" .
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker push "$image"
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
      - name: Publish the packages
        run: |
          sha256sum ./*.deb ./*.whl >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --notes-file CHANGELOG.md ./*.deb ./*.whl SHA256SUMS
