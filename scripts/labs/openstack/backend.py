"""Cinder's driver, called as the volume service calls it, but without that service's database."""

import uuid
from pathlib import Path
from typing import Any

import manual
import os_brick
import requests
from lab.process import HANG_SECONDS, wait_for
from oslo_config import cfg
from oslo_service import backend as service_backend
from oslo_utils import importutils

# Both must precede the import of the driver. Without threads, it would never renew its token here.
service_backend.init_backend(service_backend.BackendType.THREADING)
importutils.import_module("cinder.objects").register_all()

from cinder import context, coordination, objects  # noqa: E402
from cinder.volume import configuration, manager  # noqa: E402


def configure(state: Path, certificate: Path) -> None:
    """Loads the page's cinder.conf. Only the paths are the lab's own."""
    settings = manual.settings("Cinder")
    settings["DEFAULT"]["state_path"] = str(state)
    settings["oslo_concurrency"] = {"lock_path": str(state)}
    settings[manual.backend().name]["driver_ssl_cert_path"] = str(certificate)
    state.mkdir()
    with (state / "cinder.conf").open("w") as file:
        settings.write(file)
    cfg.CONF([], project="cinder", default_config_files=[str(state / "cinder.conf")], default_config_dirs=[])
    os_brick.setup(cfg.CONF)
    coordination.COORDINATOR.start()


def wait_for_console(certificate: Path) -> None:
    """The first TLS handshake under emulation can take longer than the console allows."""
    url = "https://{san_ip}:{powerflex_rest_server_port}/health".format_map(manual.backend())

    def answers() -> bool:
        try:
            return requests.get(url, verify=str(certificate), timeout=HANG_SECONDS).ok
        except requests.ConnectionError:
            return False

    wait_for("the console", answers, 1)


class Backend:
    def __init__(self) -> None:
        (name,) = cfg.CONF.enabled_backends
        settings = configuration.Configuration(manager.volume_backend_opts, config_group=name)
        self.context = context.RequestContext(is_admin=True)
        self.driver = importutils.import_object(settings.volume_driver, configuration=settings, host=f"lab@{name}")
        self.driver.do_setup(self.context)
        self.driver.check_for_setup_error()
        (self.pool,) = self.driver.get_volume_stats(refresh=True)["pools"]

    def create(self, size: int) -> objects.Volume:
        volume = self._volume(size)
        volume.update(self.driver.create_volume(volume))
        return volume

    def extend(self, volume: objects.Volume, size: int) -> None:
        self.driver.extend_volume(volume, size)
        volume.size = size

    def snapshot(self, volume: objects.Volume) -> objects.Snapshot:
        snapshot = objects.Snapshot(id=str(uuid.uuid4()), volume=volume, volume_size=volume.size)
        snapshot.update(self.driver.create_snapshot(snapshot))
        return snapshot

    def create_from(self, snapshot: objects.Snapshot) -> objects.Volume:
        volume = self._volume(snapshot.volume_size)
        volume.update(self.driver.create_volume_from_snapshot(volume, snapshot))
        return volume

    def clone(self, source: objects.Volume) -> objects.Volume:
        volume = self._volume(source.size)
        volume.update(self.driver.create_cloned_volume(volume, source))
        return volume

    def _volume(self, size: int) -> objects.Volume:
        # Reading a field that is not set would query the database.
        unused: dict[str, Any] = {"_name_id": None, "volume_type_id": None, "volume_type": None, "glance_metadata": {}}
        unused["snapshots"] = objects.SnapshotList(objects=[])
        unused["volume_attachment"] = objects.VolumeAttachmentList(objects=[])
        host = f"{self.driver.host}#{self.pool['pool_name']}"
        return objects.Volume(id=str(uuid.uuid4()), size=size, host=host, **unused)
