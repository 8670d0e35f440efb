"""The commands and settings of the OpenStack page, which the lab uses as they are written."""

import configparser
import re
import shlex

from lab import ROOT
from lab.process import require

PAGE = (ROOT / "docs/guides/openstack.md").read_text()


def block(section: str) -> str:
    """Returns the first code block of a section."""
    found = re.search(rf"^## {section}\n(?:(?!^## ).)*?^```\w*\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    require(found, f"the page has no section '{section}' with a code block")
    return found[1]


def settings(section: str) -> configparser.ConfigParser:
    parser = configparser.ConfigParser()
    parser.read_string(block(section))
    return parser


def commands() -> list[list[str]]:
    """Returns the arguments of each command that prepares the cluster."""
    return [shlex.split(line.removeprefix("$ pflex "), comments=True) for line in block("The cluster").splitlines()]


def backend() -> configparser.SectionProxy:
    cinder = settings("Cinder")
    return cinder[cinder["DEFAULT"]["enabled_backends"]]
