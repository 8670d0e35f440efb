#!/usr/bin/env -S python3 -B
"""A guest with a verifying load migrates between two nodes, and is recovered from a frozen one. Needs root."""

import argparse

from lab.runner import parse_arguments, run_steps, temporary_lab
from migration.libvirt_steps import LibvirtSteps
from migration.proxmox_steps import ProxmoxSteps
from migration.testbed import Testbed

STEPS = {
    name.replace("_", "-"): (group, name)
    for group in (ProxmoxSteps, LibvirtSteps)
    for name in vars(group)
    if not name.startswith("_")
}


def main() -> None:
    lines = [f"  {step:13} {getattr(group, name).__doc__}" for step, (group, name) in STEPS.items()]
    parser = argparse.ArgumentParser(
        description=__doc__, epilog="\n".join(["steps:", *lines]), formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("steps", nargs="*", metavar="STEP", help="default: all")
    arguments = parse_arguments(parser, STEPS)
    with temporary_lab("migration", lambda work: Testbed(work, arguments.pflex)) as testbed:
        groups = {group: group(testbed) for group in (ProxmoxSteps, LibvirtSteps)}
        chosen = [STEPS[step] for step in STEPS if step in (arguments.steps or STEPS)]
        run_steps(testbed, [testbed.start, *(getattr(groups[group], name) for group, name in chosen)])


if __name__ == "__main__":
    main()
