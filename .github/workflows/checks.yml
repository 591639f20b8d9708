# The gate for each change, and all jobs each night. `.ci/run` defines the jobs.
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
env:
  SCOPE: ${{ contains(fromJSON('["push", "pull_request"]'), github.event_name) && 'gate' || 'all' }}
jobs:
  plan:
    runs-on: ubuntu-24.04
    outputs:
      jobs: ${{ steps.list.outputs.jobs }}
    steps:
      - uses: actions/checkout@v6
      - id: list
        run: echo "jobs=$(.ci/run --jobs "$SCOPE")" >>"$GITHUB_OUTPUT"
  run:
    needs: plan
    name: ${{ matrix.job }}
    strategy:
      fail-fast: false
      matrix:
        job: ${{ fromJSON(needs.plan.outputs.jobs) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      # The tests create namespaces, mounts and loop devices. containerd cannot keep its images on
      # the container's own overlay.
      options: --privileged --init --volume /dev:/dev --volume /var/tmp
    steps:
      - uses: actions/checkout@v6
        with:
          # The stages `upgrade` and `semver` build the last release.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global safe.directory "$PWD" && rustup component add clippy rustfmt
      - run: .ci/run ${{ matrix.job }}
      # A new advisory is no fault of a change, so only the nightly run fails on one.
      - if: env.SCOPE == 'all' && matrix.job == 'lint'
        run: target/tools/conda/bin/cargo-deny --locked check advisories
  # Emulation does not test weak memory ordering, so this runs on real Arm cores.
  arm:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
      - run: apt-get -qq update && apt-get -qq install -y libibverbs-dev librdmacm-dev
      - run: git config --global safe.directory "$PWD"
      - run: .ci/aarch64
      - run: cargo test --workspace --locked
      - run: cargo test --release --locked -p quorate-transport-rdma --all-features -- --ignored --skip long_
