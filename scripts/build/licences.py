#!/usr/bin/env python3
"""Prints all that is linked into a release with its licence, and then each distinct licence text once."""

import json
import re
import subprocess
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LICENCE_FILE = re.compile(r"(licen[sc]e|copying|notice|unlicense).*", re.IGNORECASE)
# The C and C++ libraries inside crates: the crate, the library's licence, and its text there.
BUNDLED = {
    "RocksDB": ("librocksdb-sys", "Apache-2.0 AND BSD-3-Clause", ("rocksdb/LICENSE.Apache", "rocksdb/LICENSE.leveldb")),
    "jemalloc": ("tikv-jemalloc-sys", "BSD-2-Clause", ("jemalloc/COPYING",)),
    "LZ4": ("lz4-sys", "BSD-2-Clause", ("liblz4/lib/LICENSE",)),
    "SQLite": ("libsqlite3-sys", "public domain", ()),
    "Zstandard": ("zstd-sys", "BSD-3-Clause", ("zstd/LICENSE",)),
}
RUNTIMES = {
    "Rust's standard library": "MIT OR Apache-2.0",
    "libstdc++, in the files of `make dist`": "GPL-3.0-or-later WITH GCC-exception-3.1",
}


def cargo(*arguments: str) -> str:
    return subprocess.check_output(("cargo", *arguments, "--locked", "--quiet"), cwd=ROOT, text=True)


def main() -> None:
    host = subprocess.check_output(("rustc", "--print", "host-tuple"), cwd=ROOT, text=True).strip()
    shipped = ("--package=pflex", "--package=pflex-client", "--package=pflex-csi")
    tree = cargo("tree", *shipped, "--edges", "normal,no-proc-macro", "--prefix", "none")
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    packages = json.loads(cargo("metadata", "--format-version", "1", "--filter-platform", host))["packages"]
    licences = dict(RUNTIMES)
    users: defaultdict[str, list[str]] = defaultdict(list)
    directories = {}
    for package in packages:
        if package["source"] is None or (package["name"], package["version"]) not in linked:
            continue
        name = f"{package['name']} {package['version']}"
        licences[name] = package["license"]
        directory = directories[package["name"]] = Path(package["manifest_path"]).parent
        for file in sorted(directory.iterdir()):
            if file.is_file() and LICENCE_FILE.fullmatch(file.name):
                users[file.read_text(errors="replace").strip()].append(name)
    for library, (crate, licence, files) in BUNDLED.items():
        licences[f"{library}, in {crate}"] = licence
        for path in files:
            users[(directories[crate] / path).read_text().strip()].append(library)
    for name in sorted(licences, key=str.lower):
        print(f"{name}: {licences[name]}")
    for text, names in users.items():
        print(f"\n{'=' * 80}\n{', '.join(names)}\n\n{text}")


if __name__ == "__main__":
    main()
