# Runs the merge check for every change, the full tier every night, and the release check for a tag, for which it also drafts a release.
# actionlint accepts this file, but it has not run on GitHub yet.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    # .ci/run times out after 4 hours.
    timeout-minutes: 250
    # The tests need Debian and root: they boot machines, and start a Docker whose files cannot lie on the container's overlayfs.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --cgroupns=host --volume /tmp --volume /lib/modules:/lib/modules:ro
    steps:
      - uses: actions/checkout@v4
        with:
          # A test installs from this clone with `cargo install --git`.
          fetch-depth: 0
          persist-credentials: false
      # The checkout belongs to the runner's user, and git would refuse it.
      - run: chown -R root .
      - run: .ci/run ${{ github.ref_type == 'tag' && 'release' || (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && 'full' || '' }}

  release:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The images take packages for both CPU architectures from this system's apt sources, and Ubuntu's sources have only one.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: chown -R root .
      - run: >-
          apt-get update && apt-get install -y --no-install-recommends
          debhelper help2man rpm python3-venv qemu-user-static binutils-aarch64-linux-gnu libc6-arm64-cross libgcc-s1-arm64-cross
          qemu-system-arm busybox-static kmod
      - run: tests/by-hand/compilers
      - run: packaging/release "$GITHUB_REF_NAME"
      - run: tests/by-hand/arm64 target/packages/weft-*/weft-*-linux-aarch64.tar.xz
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/packages/weft-*/
          if-no-files-found: error

  # This is a separate job, so that no build script runs with write permission.
  draft:
    needs: release
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" weft-*/* --draft --verify-tag --notes "Before you upgrade, read CHANGELOG.md."
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
