"""The commands and the XML of docs/guides/libvirt.md, so that the test runs what the page says."""

import re

from lab import ROOT
from lab.process import require

PAGE = ROOT / "docs" / "guides" / "libvirt.md"


def blocks(heading: str, language: str) -> list[str]:
    """Returns the code blocks between a heading and the next."""
    section = re.search(rf"^#+ {re.escape(heading)}\n(.*?)^#", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    found = re.findall(r"^```(\w*)\n(.*?)^```", section[1] if section else "", re.MULTILINE | re.DOTALL)
    wanted = [text for kind, text in found if kind == language]
    require(wanted, f"{PAGE.name} has no example under `{heading}`")
    return wanted


def commands(heading: str, block: int = 0) -> list[tuple[str, str]]:
    """Returns each command with its host, which is host1 unless a comment names another."""
    found = []
    for line in blocks(heading, "")[block].replace("\\\n", "").splitlines():
        command, _, host = line.removeprefix("$ ").removeprefix("sudo ").partition("# on ")
        # The nodes have no SSH server.
        found.append((host or "host1", command.strip().replace("qemu+ssh:", "qemu+tcp:")))
    return found
