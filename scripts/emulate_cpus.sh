#!/usr/bin/env bash
# Run the kernels of the Linux wheels in dist/ on emulated CPUs, and compare their digests with this machine's.
# Needs Debian on x86-64, and micromamba. See `make test-cpus`.
set -euo pipefail
cd "$(dirname "$0")/.."
python=$("${PYTHON:-python3}" -c 'import sys; print(sys.executable)')
work=build/cpus
arm=$work/debian-arm64

if ! command -v qemu-aarch64 >/dev/null || ! command -v mmdebstrap >/dev/null; then
    printf 'error: qemu or mmdebstrap is missing\nfix:   sudo apt-get install qemu-user mmdebstrap\n' >&2
    exit 1
fi
mkdir -p $work
if [ ! -d $arm ]; then # Python for ARM is only unpacked, which needs no root.
    rm -rf $arm.partial
    mmdebstrap --quiet --mode=chrootless --variant=extract --skip=check/qemu --architectures=arm64 \
        --include=libc6 bookworm $arm.partial
    micromamba create --quiet --yes --prefix "$PWD/$arm.partial/python" --platform linux-aarch64 \
        --channel conda-forge "python=$(cat .python-version)"
    mv $arm.partial $arm
fi
for machine in x86_64 aarch64; do
    rm -rf "${work:?}/$machine"
    "$python" -m zipfile -e "$(ls -t dist/gossamer-*-manylinux_*_$machine.whl | head -1)" $work/$machine
done

digests() { # arguments: the wheel's machine, then the command that starts Python
    PYTHONPATH=$work/$1 "${@:2}" -S scripts/kernel_digests.py
}
digests x86_64 "$python" | tee $work/expected
digests aarch64 qemu-aarch64 -L $arm $arm/python/bin/python3 | diff $work/expected -
digests x86_64 qemu-x86_64 -cpu max,-avx512f "$python" | diff $work/expected -
digests x86_64 qemu-x86_64 -cpu Nehalem "$python" | diff $work/expected -
echo "All digests are equal."
