# Tests Heddle with Ubuntu's own QEMU, which has another version and other compiler options than Debian's.
name: ubuntu
on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      CARGO_INCREMENTAL: 0
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install QEMU and the cross compilers
        run: |
          sudo apt-get update
          sudo apt-get install -y --no-install-recommends qemu-system-{arm,misc,x86} qemu-utils ipxe-qemu gdb-multiarch \
            gcc-{aarch64-linux-gnu,arm-linux-gnueabihf,riscv64-linux-gnu,riscv64-unknown-elf}
      - run: ./test
      - name: Check each feature, including the optional ones
        if: ${{ !cancelled() }}
        run: |
          target/debug/heddle doctor -o json qemu-system-{x86_64,arm,aarch64} | tee doctor.json
          jq --exit-status 'length > 0 and all(.state == "ok")' doctor.json
        shell: bash
      - name: Run a sample of the census
        if: ${{ !cancelled() }}
        run: |
          target/debug/heddle bench soak --part census --seed 0 --boots 70 --load 0 -o json | tee census.json
          jq --exit-status '.rows[0].ours == 70' census.json
        shell: bash
