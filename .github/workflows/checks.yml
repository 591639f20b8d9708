# The gate for each change, and both lanes each night. CONTRIBUTING.md describes the stages.
name: checks
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.95-bookworm
      # The tests create namespaces, mounts and loop devices. containerd cannot keep its images on
      # the container's own overlay.
      options: --privileged --init --volume /dev:/dev --volume /var/tmp
    env:
      LANE: ${{ contains(fromJSON('["push", "pull_request"]'), github.event_name) && 'gate' || 'all' }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The stage `upgrade` builds the commit of the release.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global safe.directory "$PWD" && rustup component add clippy rustfmt
      - run: .ci/run "$LANE"
      # A new advisory is no fault of a change, so only the nightly run fails on one.
      - if: env.LANE == 'all'
        run: target/tools/conda/bin/cargo-deny --locked check advisories
