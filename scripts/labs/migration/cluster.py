"""Three MDMs and three storage servers on a host of their own, with a client through which the test reads volumes."""

import contextlib
import uuid
from collections.abc import Iterator
from pathlib import Path

from lab.cluster import Cluster
from lab.network import Host
from lab.process import run, wait_for

NUMBERS = (1, 2, 3)
DATA_PORTS = [9700 + number for number in NUMBERS]
READER = "reader"


class Storage(Cluster):
    """`pflex up` is of no use here: its daemons listen only on the loopback, which the nodes do not share."""

    def __init__(self, host: Host, binary: Path, work: Path, logs: Path) -> None:
        super().__init__(work, logs, binary, address=host.address, port_offset=10, prefix=host.prefix)
        self.host = host

    def create(self) -> None:
        self._directory.mkdir()
        address, cluster = self.host.address, uuid.uuid4()
        members = "".join(
            f'[[members]]\nid = {n}\napi = "{api}"\nraft = "{address}:{8002 + 10 * n}"\nstore = "{uuid.uuid4()}"\n'
            for n, api in enumerate(self._mdms, 1)
        )
        for n in NUMBERS:
            config = self._write_config("mdm", f"mdm{n}", f'cluster = "{cluster}"\nid = {n}\n{members}')
            run(*self._program, "cluster", "init", "--config", config)
            self.restart(f"mdm{n}")
        self.pflex("domain", "create", "default")
        self.pflex("pool", "create", "default")
        for n, port in zip(NUMBERS, DATA_PORTS, strict=True):
            self.pflex("sds", "add", f"sds{n}", "--domain", "default")
            ports = {"data": port, "control": 9100 + n, "management": 9200 + n}
            device = f'[[device]]\npath = "{self._directory}/device{n}"\nsparse = true\n'
            self._write_config("sds", f"sds{n}", self._config(f"sds{n}", address, ports) + device)
        self._write_config("sdc", READER, self.add_client(READER, address))
        self.start()

    def add_client(self, name: str, address: str) -> str:
        """Returns the client's configuration, without its `data_dir`."""
        self.pflex("sdc", "add", name)
        return self._config(name, address, {"control": 8003, "management": 8004})

    def kill_leader(self) -> None:
        self.kill(f"mdm{self.query('cluster', 'status')['leader']}")

    def clients_of(self, volume: str) -> list[str]:
        return next(row["mapped_to"] for row in self.query("volume", "list") if row["name"] == volume)

    def refusals(self, client: str) -> int:
        """Counts the client's requests that storage servers have refused for a revoked or expired token."""
        return sum(row["revoked"] + row["expired"] for row in self.query("token", "refused") if row["sdc"] == client)

    def read(self, volume: str, ranges: list[tuple[int, int]]) -> list[bytes]:
        """Takes offsets and lengths."""
        self.pflex("volume", "map", volume, READER, "--access=ro", "--wait")
        export = f"file.driver=nbd,file.host=127.0.0.1,file.port=8005,file.export={volume}"
        file, parts = self._directory / "read", []
        for offset, length in ranges:
            source = f"driver=raw,offset={offset},size={length},{export}"
            run(*self.host.prefix, "qemu-img", "convert", "--image-opts", source, file)
            parts.append(file.read_bytes())
        self.pflex("volume", "unmap", volume, READER, "--yes")
        return parts

    @contextlib.contextmanager
    def holding_writes(self, host: Host) -> Iterator[None]:
        """Enters once a write of the host is stuck in the network. Only a write fills a packet, so reads pass."""

        def is_stuck() -> bool:
            return "counter packets 0 " not in run(*self.host.prefix, "nft", "list table ip writes")

        rule = f"ip saddr {host.address} tcp dport {nft_set(DATA_PORTS)} meta length > 1400 counter drop"
        with self._filter("writes", input=rule):
            wait_for(f"a write of {host.name}", is_stuck, 0.01)
            yield

    def hiding_mdms(self, host: Host) -> contextlib.AbstractContextManager[None]:
        """The host reaches only the data ports, so its client cannot learn that it has lost a volume."""
        return self._filter(
            "mdms",
            input=f"ip saddr {host.address} tcp dport != {nft_set(DATA_PORTS)} drop",
            output=f"ip daddr {host.address} tcp sport != {nft_set(DATA_PORTS)} drop",
        )

    def _config(self, name: str, address: str, ports: dict[str, int]) -> str:
        addresses = "".join(f'{key} = "{address}:{port}"\n' for key, port in ports.items())
        return f'name = "{name}"\nmdm = {self._mdms}\n{addresses}'

    def _write_config(self, role: str, name: str, config: str) -> Path:
        file = self._directory / f"{name}.toml"
        file.write_text(f'data_dir = "{self._directory / name}"\n{config}')
        self._add(role, name, file)
        return file

    @contextlib.contextmanager
    def _filter(self, table: str, **rules: str) -> Iterator[None]:
        chains = (f"chain {hook} {{ type filter hook {hook} priority 0; {rule}; }};" for hook, rule in rules.items())
        run(*self.host.prefix, "nft", f"table ip {table} {{ {' '.join(chains)} }}")
        try:
            yield
        finally:
            run(*self.host.prefix, "nft", f"delete table ip {table}")


def nft_set(ports: list[int]) -> str:
    return f"{{ {', '.join(map(str, ports))} }}"
