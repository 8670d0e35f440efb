"""What a guest boots: Debian's kernel, and an initial RAM disk that only runs load.c."""

import hashlib
import lzma
import shutil
import tempfile
from pathlib import Path

from lab import CACHE
from lab.process import require, run

MEMORY_MIB = 160
# The kernel passes `boot=N` from its command line as a variable.
INIT = """#!/busybox sh
/busybox mount -t devtmpfs dev /dev
/busybox insmod /virtio_blk.ko
exec /load /dev/vda "$boot"
"""


class Image:
    def __init__(self, directory: Path) -> None:
        self.kernel = directory / "vmlinuz"
        self.initrd = directory / "initrd"
        tree = directory / "tree"
        (tree / "dev").mkdir(parents=True)
        unpacked = unpack(CACHE / "kernels" / "linux-6.12.deb")
        shutil.copy(next(unpacked.rglob("vmlinuz-*")), self.kernel)
        (tree / "virtio_blk.ko").write_bytes(lzma.decompress(next(unpacked.rglob("virtio_blk.ko.xz")).read_bytes()))
        shutil.copy(run("which", "busybox"), tree)
        (tree / "init").write_text(INIT)
        (tree / "init").chmod(0o755)
        run("gcc", "-static", "-O2", "-Wall", "-Werror", "-o", tree / "load", Path(__file__).with_name("load.c"))
        run("sh", "-c", 'cd "$1" && find . | busybox cpio -o -H newc >"$2"', "sh", tree, self.initrd)


def kernel_arguments(boot: int) -> str:
    # The kernel's messages about failed IO would break the load's lines. Its timer check fails on a busy machine.
    return f"console=ttyS0 loglevel=1 panic=-1 mitigations=off no_timer_check cryptomgr.notests boot={boot}"


def unpack(package: Path) -> Path:
    """Unpacking takes longer than booting, so the result is kept."""
    require(package.is_file(), f"{package} is missing: run `scripts/build/setup.sh migration`")
    directory = package.with_name(f"{hashlib.sha256(package.read_bytes()).hexdigest()[:12]}-virtio")
    if not directory.exists():
        partial = Path(tempfile.mkdtemp(dir=package.parent))
        script = 'dpkg-deb --fsys-tarfile "$1" | tar -x -C "$2" --wildcards "*/vmlinuz-*" "*/virtio_blk.ko.xz"'
        run("sh", "-c", script, "sh", package, partial)
        partial.rename(directory)
    return directory
