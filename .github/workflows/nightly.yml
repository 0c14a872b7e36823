name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        script: [NIGHTLY_SWEEP=1 tests/sweeps, tests/mutants/run, tests/versions/run]
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - run: sudo apt-get update && sudo apt-get install --yes redis-server
      - if: matrix.script == 'tests/versions/run'
        uses: mamba-org/setup-micromamba@v2
      - run: ${{ matrix.script }}
