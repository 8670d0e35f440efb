"""The CSI node plugin on the kernel's drivers, and online growth of ext4. tests/csi may have neither."""

import errno
import json
import os
import re
from functools import partial
from pathlib import Path

from attach.client import Client
from attach.endurance import MIB
from attach.kubelet import MULTI_NODE_READER_ONLY, Claim, Kubelet
from lab.load import BLOCK, verify_samples, write, write_samples
from lab.process import Background, Daemon, accepts_connections, attempt, best_effort, require, run, wait_for

SIZE = 320 * MIB
SAMPLES = 4


def csi(client: Client, binary: Path) -> str:
    """The CSI node plugin stages, publishes, grows and removes ext4, XFS and block volumes; not with `fuse`."""
    # The guest has no systemd, which would create /dev/loop-control so that the module is loaded on demand.
    run("modprobe", "loop")
    node = Node(client)
    options = ("--socket", node.kubelet.socket, "--state-dir", node.state, "--client-dir", client.data_dir)
    plugin = Daemon("csi-node", client.logs, binary, "node", "--client-name=sdc1", *options)
    plugin.start()
    try:
        wait_for("the plugin to listen", lambda: accepts_connections(node.kubelet.socket))
        summaries = [node.file_system("ext4"), node.file_system("xfs"), node.block()]
        require(not node.mounts(), f"mounts remain: {node.mounts()}")
        require(not list(node.state.glob("*.json")), "records of the plugin remain")
        require(not run("losetup", "--list"), "a loop device remains")
    finally:
        best_effort(plugin.stop)
        client.detach_all()
        for path in reversed(node.mounts()):
            attempt("umount", "--lazy", "--no-canonicalize", path)
    return "\n".join(summaries)


class Node:
    def __init__(self, client: Client) -> None:
        self.client = client
        self.pflex = client.servers.pflex
        self.state = client.work / "csi-state"
        self.kubelet = Kubelet(client.mount_root / "kubelet")
        self.kubelet.directory.mkdir()
        self.cluster = re.findall(r"[0-9a-f]{8}-[-0-9a-f]{27}", self.pflex("status"))[0]

    def file_system(self, kind: str) -> str:
        kubelet, name = self.kubelet, f"csi-{kind}"
        self.client.create_volume(name, str(SIZE))
        claim, device = self._stage(name, kind)
        writer, reader = kubelet.publish(claim), kubelet.publish(claim, read_only=True)
        require(run("findmnt", "-no", "SOURCE,FSTYPE", writer).split() == [device, kind], f"{writer} is not {kind}")
        (writer / "data").touch()
        Background("writes", partial(write_samples, writer / "data", MIB, SAMPLES)).result()
        require_refused(reader / "data", errno.EROFS)
        before = self._measure(claim, writer, SIZE)

        self._grow(claim, writer, 2 * SIZE)
        after = self._measure(claim, writer, 2 * SIZE)
        # On Linux 6.1, the first mount of an XFS whose log holds a growth and uses the new space fails, on any device.
        # Freezing empties the log.
        run("fsfreeze", "--freeze", writer)
        run("fsfreeze", "--unfreeze", writer)
        run("fallocate", "--length", SIZE + MIB, writer / "large")
        run("sync", writer / "large")
        verify_data(reader)

        self.pflex("volume", "clone", name, f"{name}-clone")
        self.pflex("volume", "resize", f"{name}-clone", "--size", str(4 * SIZE))
        clone, _ = self._stage(f"{name}-clone", kind)
        cloned = self._measure(clone, clone.staging, 4 * SIZE)
        verify_data(clone.staging)
        kubelet.unstage(clone)
        clone.mode = MULTI_NODE_READER_ONLY
        kubelet.stage(clone)
        self._require_read_only_device(clone)
        verify_data(clone.staging)
        kubelet.unstage(clone)

        # The old pod still runs, and keeps the failed device open.
        with (writer / "data").open("rb"):
            self._unmap(claim)
            require(kubelet.stats(claim, writer)[1], "an unmapped volume is not reported as abnormal")
            require(attempt("touch", writer / "new")[0] != 0, "a pod can write to the node's own disk")
            kubelet.unpublish(claim, writer, reader)
            kubelet.unstage(claim)
            claim, _ = self._stage(name, kind)
        verify_data(claim.staging)
        kubelet.unstage(claim)
        return f"{kind} on {device}: {before} MiB, {after} MiB after online growth, {cloned} MiB in a larger clone"

    def block(self) -> str:
        kubelet = self.kubelet
        self.client.create_volume("csi-block", str(SIZE))
        claim, device = self._stage("csi-block", "block")
        writer, reader = kubelet.publish(claim), kubelet.publish(claim, read_only=True)
        require_refused(reader, errno.EPERM)
        for size in (SIZE, 2 * SIZE):
            if size > SIZE:
                self._grow(claim, writer, size)
            for path in (writer, reader):
                seen = (int(run("blockdev", "--getsize64", path)), *kubelet.stats(claim, path))
                require(seen == (size, size, False), f"the size and statistics of {path} are {seen}")
            Background("writes", partial(write_samples, writer, size, SAMPLES)).result()
            Background("reads", partial(verify_samples, reader, size, SAMPLES)).result()

        with open(os.open(writer, os.O_WRONLY | os.O_DSYNC), "wb", buffering=0) as old_pod:
            self._unmap(claim)
            kubelet.unpublish(claim, writer, reader)
            kubelet.unstage(claim)
            claim, _ = self._stage("csi-block", "block")
            late = Background("a write", partial(old_pod.write, bytes(BLOCK)))
            late.wait()
            require(isinstance(late.error, OSError), "the old pod can still write")
        reader = kubelet.publish(claim, read_only=True)
        Background("reads", partial(verify_samples, reader, 2 * SIZE, SAMPLES)).result()
        kubelet.unpublish(claim, reader)
        kubelet.unstage(claim)
        return f"block on {device}: exactly {SIZE // MIB} MiB, then {2 * SIZE // MIB} MiB"

    def mounts(self) -> list[str]:
        paths = (line.split()[1] for line in Path("/proc/mounts").read_text().splitlines())
        return [path for path in paths if path.startswith(f"{self.kubelet.directory}/")]

    def _stage(self, name: str, kind: str) -> tuple[Claim, str]:
        """Maps and stages a volume, and returns it with its device."""
        self.pflex("volume", "map", name, "sdc1")
        number = json.loads(self.pflex("volume", "show", name, "-ojson"))["id"]
        claim = Claim(name, f"{self.cluster}:{number}", kind, self.kubelet.directory / name)
        self.kubelet.stage(claim)
        device = str(self._link(claim).resolve())
        require(device.startswith(f"/dev/{self.client.driver}"), f"{name} is attached as {device}")
        return claim, device

    def _link(self, claim: Claim) -> Path:
        return self.client.root / "dev" / claim.name

    def _require_read_only_device(self, claim: Claim) -> None:
        require(run("blockdev", "--getro", self._link(claim)) == "1", f"the device of {claim.name} is writable")
        require_refused(claim.staging / "data", errno.EROFS)

    def _grow(self, claim: Claim, path: Path, size: int) -> None:
        self.pflex("volume", "resize", claim.name, "--size", str(size))
        reported = self.kubelet.expand(claim, path, size)
        require(reported == size, f"{claim.name} has grown to {reported} bytes, not {size}")

    def _measure(self, claim: Claim, path: Path, size: int) -> int:
        """Returns the MiB of a file system, which must fill a volume of `size` bytes."""
        usage = os.statvfs(path)
        total = usage.f_blocks * usage.f_frsize
        require(0.7 * size < total <= size, f"{path} has {total} bytes on a volume of {size}")
        stats = self.kubelet.stats(claim, path)
        require(stats == (total, False), f"the statistics of {path} are {stats}, but it has {total} bytes")
        return total // MIB

    def _unmap(self, claim: Claim) -> None:
        """Unmaps a published volume, as Kubernetes does for a lost node, and waits for the plugin to remove it."""
        self.pflex("volume", "unmap", claim.name, "sdc1", "--yes")
        wait_for(f"the plugin to remove {claim.name}", lambda: not list(self.state.glob("*.json")), 0.5)
        require(not self._link(claim).is_symlink(), f"{claim.name} is still attached")
        require(str(claim.staging) not in self.mounts(), f"{claim.name} is still mounted")


def verify_data(directory: Path) -> None:
    Background("reads", partial(verify_samples, directory / "data", MIB, SAMPLES)).result()


def require_refused(path: Path, expected: int) -> None:
    attempted = Background("a write", partial(write, path, 0, bytes(BLOCK)))
    attempted.wait()
    found = getattr(attempted.error, "errno", None)
    require(found == expected, f"a write to the read-only {path} ended with: {attempted.error}")
