"""Tests tutti on NFS and on a software RoCE device, under Debian's kernel in QEMU.

The virtual machine needs neither root nor KVM, and has no network device. It runs a script of the folder vm,
with this machine's /usr, and can write only to the folder of the test.
"""

import re
import shutil
from pathlib import Path

import pytest
from jobs import first_steps, hash_in, saved_step
from programs import BUILD, CACHE, CONFIG, assert_lines, run, text_of

UNPACKED = CACHE / "vm"  # the kernel, BusyBox and the NFS server
GUEST_SCRIPTS = Path(__file__).with_name("vm")
KERNEL_OPTIONS = "console=ttyS0 loglevel=1 panic=-1 mitigations=off cryptomgr.notests nowatchdog tsc=reliable"
TRAINING = "--model none --shards 4 --steps 200"

pytestmark = [
    pytest.mark.long("vm"),
    pytest.mark.skipif(not (UNPACKED / "ready").exists(), reason="run scripts/setup --vm"),
    pytest.mark.skipif("AVX3" in CONFIG.simd_only, reason="QEMU has no AVX-512; use the preset ci"),
]


def write_initrd(version):
    """Writes the file initrd, which has just enough to mount the shared folders."""
    root = Path("root")
    for name in "usr build extra test out etc proc sys dev tmp run var modules".split():
        (root / name).mkdir(parents=True)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    (root / "var/run").symlink_to("../run")
    shutil.copy(next(UNPACKED.glob("**/bin/busybox")), root)
    shutil.copy(GUEST_SCRIPTS / "init.sh", root / "init")
    settings = "alternatives ld.so.cache openmpi libibverbs.d netconfig protocols services".split()
    run("cp", "-a", *(f"/etc/{name}" for name in settings), root / "etc")
    (root / "etc/passwd").write_text("root:x:0:0::/tmp:/bin/sh\n")
    needed = run(
        "/sbin/modprobe",
        "-d",
        UNPACKED,
        "-S",
        version,
        *"--show-depends -a virtio_pci 9pnet_virtio 9p".split(),
    )
    for number, module in enumerate(dict.fromkeys(re.findall(r"insmod (\S+)", needed))):
        shutil.copy(module, root / f"modules/{number:02}-{Path(module).name}")
    run("sh", "-c", "find . | ./busybox cpio -o -H newc >../initrd", cwd=root)


def run_in_vm(script):
    (kernel,) = UNPACKED.glob("boot/vmlinuz-*")
    write_initrd(kernel.name.removeprefix("vmlinuz-"))
    shares = []
    for tag, path in {
        "usr": "/usr",
        "build": BUILD,
        "extra": UNPACKED,
        "test": GUEST_SCRIPTS,
        "out": ".",
    }.items():
        access = "" if tag == "out" else ",readonly=on"
        shares += [
            "-virtfs",
            f"local,path={path},mount_tag={tag},security_model=none,multidevs=remap{access}",
        ]
    run(
        *"qemu-system-x86_64 -accel tcg -cpu Haswell,check=off,-erms -m 1536 -nodefaults -nic none".split(),
        *"-display none -serial file:console.log -no-reboot -initrd initrd".split(),
        *("-kernel", kernel, "-append", f"{KERNEL_OPTIONS} -- {script}", *shares),
        timeout=1100,
    )
    logs = "".join(f"== {log}\n{text_of(log)}" for log in Path().glob("*.log"))
    assert "status 0" in text_of("console.log"), logs


@pytest.fixture
def undisturbed(tutti):
    """Gives the scripts the options of the training, and returns its hash outside the virtual machine."""
    Path("options").write_text(TRAINING)
    return hash_in(tutti(f"train {TRAINING} --output-dir ''"))


def test_an_elastic_run_on_nfs_admits_a_newcomer_and_survives_a_kill(undisturbed):
    run_in_vm("nfs_elastic.sh")
    assert_lines(text_of("h1.log"), some=["joined"], never=["hash"])
    assert hash_in(text_of("h2.log")) == undisturbed


def test_the_first_restart_outlasts_the_nfs_lock_of_a_dead_host(undisturbed):
    run_in_vm("nfs_dead_host.sh")
    restart = text_of("h2.log")
    assert_lines(restart, once=["another run writes to 'run' now"])
    assert first_steps(restart)[0] > 0
    assert hash_in(restart) == undisturbed


@pytest.mark.mpi("openmpi")
def test_gradients_use_verbs_or_tutti_warns():
    run_in_vm("verbs.sh")
    buffer_bytes = 4 << 20
    max_packet_bytes = 4096
    for job in ("defaults", "verbs", "interface"):
        log = text_of(f"{job}.log")
        packets_before, ip_bytes_before, packets, ip_bytes = map(int, text_of(f"{job}.counters").split())
        assert "Out of bounds values : 0 OK" in log
        if job == "defaults":
            assert ip_bytes - ip_bytes_before > 2 * buffer_bytes
            assert_lines(log, once=["the RDMA device rxe0 stays idle"])
        else:
            assert (packets - packets_before) * max_packet_bytes > 2 * buffer_bytes, job
            assert ip_bytes - ip_bytes_before < buffer_bytes / 20, job
            assert_lines(log, never=["stays idle"])
    assert_lines(text_of("kill.log"), some=[r"rank 1 \(h2, pid \d+\)"])
    assert saved_step("run") > 0
