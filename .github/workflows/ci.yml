# Runs the merge gate on every change, and the full check every night and on request.
name: CI

on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && 'full' || 'gate' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The checks install Debian packages. They mount small disks and create network namespaces.
    container:
      image: node:20-bookworm
      options: --privileged --init
    env:
      FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests build earlier releases
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -q
          apt-get install -yq --no-install-recommends python3-venv

      - if: env.FULL != 'true'
        run: .ci/run

      - if: env.FULL == 'true'
        uses: mamba-org/setup-micromamba@v2
      - if: env.FULL == 'true'
        uses: hashicorp/setup-terraform@v3
        with:
          terraform_wrapper: false
      - if: env.FULL == 'true'
        run: .ci/run full
