"""ext4, XFS and btrfs as witnesses. They discard what they free."""

import itertools
import random
from abc import abstractmethod
from pathlib import Path

from lab.process import run, wait_for
from lab.sites import Site
from witnesses.content import BLOCK, MIB, ZEROS, block, blocks
from witnesses.files import Files, Record, require_files
from witnesses.images import Images
from witnesses.witness import Check, Witness

HOT_BLOCKS = 256
HOT_FILES = 8
MAX_BUSY_BYTES = 4 * MIB
# Each call of `write_cold` overwrites its own part of the file `settled`, so that a stale replica has plausible data.
SETTLED_BLOCKS = 1024
COLD_BLOCKS = 48
NAME_IN_DIRECTORY = "a-name-that-only-the-directory-has"


class FileSystem(Witness):
    mebibytes: int
    mkfs: tuple[object, ...]

    def __init__(self, name: str, site: Site, mount_root: Path) -> None:
        self.name = name
        self.volumes = (name,)
        self._site = site
        self._mount = mount_root / name
        self._files = Files(self._mount)
        self._unchanged = random.sample(range(SETTLED_BLOCKS), SETTLED_BLOCKS)
        self._rounds = itertools.count()

    def create(self) -> None:
        self._site.pflex("volume", "create", self.name, "--size", f"{self.mebibytes}MiB")
        run(*self.mkfs, self._site.attach(self.name).path)
        self.open()
        self._files.write(NAME_IN_DIRECTORY, {0: block()})
        self._files.write("hot", {0: blocks(HOT_BLOCKS)})
        self._files.write("settled", {0: blocks(SETTLED_BLOCKS)})
        self._files.append_extents("cold", 40)
        self._files.append_extents("busy", 400)
        self.close()

    def open(self) -> None:
        self._site.mount(self._site.attach(self.name), self._mount, "-odiscard")

    def close(self) -> None:
        self._site.unmount(self.name)

    def write_hot(self) -> None:
        self._files.append_extents("busy", 2)
        self._files.write("hot", {random.randrange(HOT_BLOCKS): data for data in (ZEROS, block(), block(), block())})
        # A server moves an overwrite of 64 KiB to another place.
        self._files.write("hot", {random.randrange(HOT_BLOCKS - 32): blocks(32)})
        self._files.write("new", {0: blocks(random.choice((1, 2, 5, 40)))})
        is_long = len(self._files.record["busy"]) > MAX_BUSY_BYTES
        self._files.rename("new", "busy" if is_long else f"hot-{random.randrange(HOT_FILES)}")

    def write_cold(self) -> None:
        self._files.append_extents("cold", 60)
        self._files.write("settled", {self._unchanged.pop(): block() for _ in range(COLD_BLOCKS)})
        self._files.write(f"cold-{next(self._rounds)}", {0: blocks(300)})
        # Unmounting writes the journal's blocks to their places now, and not after the fault.
        self.close()
        self._while_unmounted()
        self.open()

    def checks(self) -> list[Check]:
        record = Check("record", lambda images: _require_record(images, self.name, self._files.record))
        return [self._own_check(), record]

    @abstractmethod
    def _own_check(self) -> Check: ...

    def _while_unmounted(self) -> None:
        """Lets a file system make a change that it cannot make online."""


class Ext4(FileSystem):
    mebibytes = 48
    mkfs = ("mkfs.ext4", "-q", "-b", BLOCK, "-O", "metadata_csum")

    def _own_check(self) -> Check:
        return Check("e2fsck", lambda images: run("e2fsck", "-fn", images.path(self.name)), NAME_IN_DIRECTORY.encode())

    def _while_unmounted(self) -> None:
        """Grows the file system. Resizing online needs a capability that root may lack in a container."""
        device = self._site.attach(self.name)
        size = device.size() + 4 * MIB
        self._site.pflex("volume", "resize", self.name, "--size", f"{size // MIB}MiB")
        wait_for(f"the device of {self.name} to grow", lambda: device.size() == size)
        run("resize2fs", "-f", device.path)


class LayeredExt4(Ext4):
    """Has two snapshots, which must keep their files."""

    def create(self) -> None:
        super().create()
        self._frozen: dict[str, Record] = {}
        for snapshot in (f"{self.name}@first", f"{self.name}@second"):
            self._site.pflex("snapshot", "create", snapshot)
            self._site.export(snapshot)
            self._frozen[snapshot] = dict(self._files.record)
            self.open()
            self._files.append_extents("cold", 20)
            self.write_hot()
            self.close()
        self.snapshots = tuple(self._frozen)

    def checks(self) -> list[Check]:
        first_block = self._files.record[NAME_IN_DIRECTORY]
        return [*super().checks(), Check("snapshots", self._check_snapshots, first_block)]

    def _check_snapshots(self, images: Images) -> None:
        for snapshot, record in self._frozen.items():
            run("e2fsck", "-fn", images.path(snapshot))
            _require_record(images, snapshot, record)


class Xfs(FileSystem):
    mebibytes = 300
    mkfs = ("mkfs.xfs", "-q")

    def _own_check(self) -> Check:
        command = ("xfs_repair", "-n", "-f")
        return Check("xfs_repair", lambda images: run(*command, images.path(self.name)), NAME_IN_DIRECTORY.encode())


class Btrfs(FileSystem):
    """A second copy of the metadata would hide damage, and the default CRC32C would pass most stale blocks."""

    mebibytes = 160
    mkfs = ("mkfs.btrfs", "-q", "--metadata", "single", "--checksum", "sha256")

    def _own_check(self) -> Check:
        command = ("btrfs", "check", "--check-data-csum")
        first_block = self._files.record[NAME_IN_DIRECTORY]
        return Check("btrfs check", lambda images: run(*command, images.path(self.name)), first_block)


def _require_record(images: Images, volume: str, record: Record) -> None:
    with images.mounted(volume) as directory:
        require_files(directory, record)
