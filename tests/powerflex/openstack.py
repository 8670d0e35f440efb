"""The life of a volume through the REST client of Cinder's PowerFlex driver, which verifies the certificate here.

usage: openstack.py PORT CERTIFICATE [PID]    PID is killed just before the snapshot is taken
"""
import os
import signal
import sys
import uuid
from types import SimpleNamespace

from cinder import objects

objects.register_all()
from cinder.volume.drivers.dell_emc.powerflex.rest_client import RestClient

port, certificate, *victims = sys.argv[1:]
options = {
    "san_ip": "127.0.0.1",
    "powerflex_rest_server_port": port,
    "san_login": "admin",
    "san_password": "secret",
    "driver_ssl_cert_verify": True,
    "driver_ssl_cert_path": certificate,
    "powerflex_storage_pools": "ad1:ap1",
    "powerflex_round_volume_capacity": True,
    "powerflex_allow_non_padded_volumes": False,
}
client = RestClient(SimpleNamespace(safe_get=options.get, **options))
client.do_setup()
assert client.query_rest_api_version() == "3.6"
assert not client.check_powerflex_ec_version()
assert client.is_volume_creation_safe("ad1", "ap1")

volume = client.create_volume("ad1", "ap1", "fbefbefb-efbe-4bef-bfff-ffffffffffff", 10, "ThinProvisioned", "None")
shown = client.query_volume(volume)
assert (shown["name"], shown["sizeInKb"]) == ("++++++++S++//////////w==", 16 << 20), shown
client.extend_volume(volume, 24)

guid = client.execute_powerflex_get_request("/types/Sdc/instances")[1][0]["sdcGuid"]
sdc = client.query_sdc_id_by_guid(guid.lower())
client.map_volume(volume, sdc)
client.set_sdc_limits(volume, sdc, bandwidth_limit="2048", iops_limit="20")
assert volume in client.query_sdc_volumes(sdc)
assert client.query_volume(volume)["mappedSdcInfo"][0]["limitBwInMbps"] == 2

for victim in victims:
    os.kill(int(victim), signal.SIGKILL)
snapshot = client.snapshot_volume(volume, str(uuid.uuid4()))
clone = client.snapshot_volume(snapshot, str(uuid.uuid4()), from_source=True)
client.extend_volume(clone, 32)
client.rename_volume({"provider_id": clone}, str(uuid.uuid4()))
client.map_volume(clone, sdc)
assert client.query_volume(clone)["mappedSdcInfo"][0]["accessMode"] == "ReadWrite"

client.unmap_volume(volume, sdc)
client.overwrite_volume_content(*(SimpleNamespace(id=it, provider_id=it) for it in (volume, snapshot)))
assert client.query_vtree_statistics(shown["vtreeId"])["numOfVolumes"] == 3
assert client.query_vtree(shown["vtreeId"], volume)["vtreeMigrationInfo"]["migrationStatus"] == "NotInMigration"

# In any order, mapped or not, and a second time.
for doomed in 2 * [volume, snapshot, clone]:
    client.remove_volume(doomed)
assert client.execute_powerflex_get_request(f"/instances/Volume::{clone}")[1]["errorCode"] == 79
