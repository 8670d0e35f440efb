"""Uses the HTTP API through `pflex_api`, the client that openapi-python-client generated from the document.

usage: story.py URL, with an administrator's API key in ADMIN_KEY
"""

import gzip
import importlib
import os
import pkgutil
import sys
from typing import TypeVar

from pflex_api import AuthenticatedClient, models
from pflex_api.api import default as api
from pflex_api.api.default import (
    download_support_bundle,
    get_history,
    get_snapshot,
    get_volume,
    list_snapshots,
    list_volumes,
    volumes_create,
    volumes_delete,
    volumes_delete_snapshot,
    volumes_rename,
    volumes_snapshot,
)
from pflex_api.types import File

T = TypeVar("T")


def expect(kind: type[T], value: object) -> T:
    assert isinstance(value, kind), f"expected {kind.__name__}, got {value!r}"
    return value


def main() -> None:
    client = AuthenticatedClient(sys.argv[1], token=os.environ["ADMIN_KEY"])
    request = models.VolumesCreateBody(name="story", pool="default", size="1GiB")
    created = expect(models.CreatedVolume, volumes_create.sync(client=client, body=request))
    assert expect(models.Volume, created.object_).size_bytes == 1 << 30
    assert expect(models.Volume, get_volume.sync("story", client=client)).pool == "default"

    taken = volumes_create.sync_detailed(client=client, body=request)
    assert taken.status_code == 409 and "story" in expect(models.Error, taken.parsed).error, taken

    snapshot = volumes_snapshot.sync(client=client, body=models.VolumesSnapshotBody(volume="story", name="one"))
    assert expect(models.Snapshot, expect(models.CreatedSnapshot, snapshot).object_).name == "story@one"
    assert expect(models.Snapshot, get_snapshot.sync("story@one", client=client)).volume == "story"
    assert [row.name for row in expect(list, list_snapshots.sync(client=client, volume="story"))] == ["story@one"]
    assert "story" in [row.name for row in expect(list, list_volumes.sync(client=client, q="stor"))]
    assert expect(models.History, get_history.sync(client=client, object_="volume story")).span_s > 0

    lists = [module.name for module in pkgutil.iter_modules(api.__path__) if module.name.startswith("list_")]
    assert "list_volumes" in lists
    for name in lists:
        expect(list, importlib.import_module(f"{api.__name__}.{name}").sync(client=client))
    assert gzip.decompress(expect(File, download_support_bundle.sync(client=client)).payload.read())

    renamed = volumes_rename.sync(client=client, body=models.VolumesRenameBody(volume="story", name="tale"))
    expect(models.ActionResult, renamed)
    no_snapshot = models.VolumesDeleteSnapshotBody(volume="tale", snapshot="tale@one", again="tale")
    expect(models.ActionResult, volumes_delete_snapshot.sync(client=client, body=no_snapshot))
    no_volume = models.VolumesDeleteBody(volume="tale", again="tale")
    expect(models.ActionResult, volumes_delete.sync(client=client, body=no_volume))
    gone = get_volume.sync_detailed("tale", client=client)
    assert gone.status_code == 404 and "tale" in expect(models.Error, gone.parsed).error, gone


if __name__ == "__main__":
    main()
