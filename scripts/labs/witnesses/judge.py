"""Copies the volumes from each replica alone, and has the witnesses check the copies."""

from collections.abc import Sequence
from pathlib import Path

from lab.process import Failure, require, run
from witnesses.images import Images
from witnesses.testbed import Testbed
from witnesses.witness import Check, Witness


class Judge:
    """The witnesses must be closed."""

    def __init__(self, testbed: Testbed, witnesses: Sequence[Witness], work: Path, mount_root: Path) -> None:
        self._testbed = testbed
        self._witnesses = witnesses
        self._work = work
        self._mount_root = mount_root

    def check_each_replica(self) -> None:
        """Reports all that is wrong, and not only the first finding."""
        copies = []
        for server in self._testbed.holders:
            with self._testbed.alone(server):
                copies.append(self.copy(server))
        findings = []
        for witness in self._witnesses:
            differences = [
                f"{volume}: the replicas differ in {len(numbers)} blocks: {numbers[:8]}"
                for volume in _volumes(witness)
                if (numbers := copies[0].differences(copies[1], volume))
            ]
            findings += differences
            for images in copies if differences else copies[:1]:
                for check in witness.checks():
                    if finding := _finding(check, images):
                        findings.append(f"{witness.name} on {images.name}: {check.name}: {finding}")
        require(not findings, "\n".join(findings))

    def check_the_checks(self, older: Images) -> int:
        """Each check must pass, and fail on damaged or on `older` images. Returns the number of checks."""
        intact = self.copy("intact")
        planted = self._images("planted")
        checks = [(witness, check) for witness in self._witnesses for check in witness.checks()]
        for witness, check in checks:
            for volume in _volumes(witness):
                source = intact if check.sensitive_to else older
                run("cp", "--sparse=always", source.path(volume), planted.path(volume))
                if check.sensitive_to:
                    planted.damage(volume, check.sensitive_to)
            require(_finding(check, planted), f"{witness.name}: {check.name} has missed the planted damage")
            if check.sensitive_to:
                differs = any(intact.differences(planted, volume) for volume in _volumes(witness))
                require(differs, f"{witness.name}: the comparison has missed the planted damage")
        for witness, check in checks:
            finding = _finding(check, intact)
            require(not finding, f"{witness.name}: {check.name}: {finding}")
        return len(checks)

    def copy(self, name: str) -> Images:
        """Reads every byte, without asking which ranges have data."""
        images = self._images(name)
        for witness in self._witnesses:
            for volume in _volumes(witness):
                uri = f"nbd://127.0.0.1:8005/{volume}"
                run(*self._testbed.host.prefix, "nbdcopy", "--no-extents", uri, images.path(volume))
        return images

    def _images(self, name: str) -> Images:
        return Images(name, self._work, self._mount_root)


def _volumes(witness: Witness) -> tuple[str, ...]:
    return witness.volumes + witness.snapshots


def _finding(check: Check, images: Images) -> str | None:
    try:
        check.run(images)
    except (Failure, OSError) as error:
        return " ".join(str(error).split())
    return None
