//! Translates the model's requests and replies to and from the gRPC API.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use super::{
    PREFIX,
    model::{self, ListedVolume, Reply, Request},
};
use crate::chaos::grpc::{
    CallError, MdmClient,
    messages::{self as pb, Empty, RequestId},
};

const POOL: &str = "default";
const LABEL: &str = "chaos";

/// The name of each SDC, by id.
pub(super) type ClientNames = BTreeMap<u32, String>;

/// One attempt at one MDM.
pub(super) struct Attempt<'a> {
    pub(super) client: &'a mut MdmClient,
    pub(super) mdm: SocketAddr,
    pub(super) timeout: Duration,
}

impl Attempt<'_> {
    /// Sends a request. A change needs its `id`. Rejections that the model knows are returned as replies.
    pub(super) fn send(self, request: Request, id: Option<RequestId>, names: &ClientNames) -> Result<Reply, CallError> {
        use model::{ALREADY_EXISTS, IN_USE, NO_CAPACITY, NOT_FOUND, PRECONDITION};
        match self.translate(request, id, names) {
            Err(CallError::Rejected { reason, .. })
                if [NOT_FOUND, ALREADY_EXISTS, IN_USE, PRECONDITION, NO_CAPACITY].contains(&reason.as_str()) =>
            {
                Ok(Reply::Rejected(reason))
            }
            result => result,
        }
    }

    /// Opens an exactly-once session, and returns its id.
    pub(super) fn open_session(self) -> Result<u64, CallError> {
        let request = pb::OpenClientRequest { name: "chaos".to_owned() };
        self.call("Sessions/OpenClient", request).map(|reply: pb::OpenClientReply| reply.client_id)
    }

    /// Returns the cluster generation, which each restore of the MDMs raises.
    pub(super) fn generation(self) -> Result<u64, CallError> {
        self.call("Cluster/Status", Empty {}).map(|status: pb::ClusterStatus| status.cluster_generation)
    }

    pub(super) fn client_names(self) -> Result<ClientNames, CallError> {
        let reply: pb::ListSdcsReply = self.call("Admin/ListSdcs", Empty {})?;
        Ok(reply.sdcs.into_iter().filter_map(|row| row.sdc).map(|sdc| (sdc.id, sdc.name)).collect())
    }

    fn translate(self, what: Request, request: Option<RequestId>, names: &ClientNames) -> Result<Reply, CallError> {
        let volume = |volume: pb::Volume| Reply::Volume(volume.id);
        let mapping = |reply: pb::MappingReply| volume(reply.volume.unwrap_or_default());
        let done = |Empty {}| Reply::Done;
        match what {
            Request::Create { name, size } => {
                let create =
                    pb::CreateVolumeRequest { request, name: name.into(), pool: POOL.into(), size_bytes: size };
                self.call("Admin/CreateVolume", create).map(volume)
            }
            Request::Rename { name, new_name } => {
                let rename = pb::RenameRequest { request, name: name.into(), new_name: new_name.into() };
                self.call("Admin/RenameVolume", rename).map(volume)
            }
            Request::Resize { name, size } => {
                let resize = pb::ResizeVolumeRequest { request, name: name.into(), size_bytes: size };
                self.call("Admin/ResizeVolume", resize).map(volume)
            }
            Request::Label { name, value } => {
                let labels = BTreeMap::from([(LABEL.to_owned(), value.to_string())]);
                let set = pb::SetLabelsRequest { request, kind: pb::ENTITY_KIND_VOLUME, name: name.into(), labels };
                self.call("Properties/SetLabels", set).map(done)
            }
            Request::Map { name, client } => {
                let volume = name.into();
                let sdc = client.into();
                let access = pb::ACCESS_READ_WRITE;
                let map = pb::MapVolumeIfRequest { request, volume, sdc, access, exclusive: true };
                self.call("Properties/MapVolumeIf", map).map(mapping)
            }
            Request::Unmap { name, client } => {
                let unmap = pb::UnmapVolumeRequest { request, volume: name.into(), sdc: client.into() };
                self.call("Admin/UnmapVolume", unmap).map(mapping)
            }
            Request::Delete { name } => {
                self.call("Admin/DeleteVolume", pb::DeleteRequest { request, name: name.into() }).map(done)
            }
            Request::ListVolumes => self.call("Admin/ListVolumes", Empty {}).map(|list| own_volumes(list, names)),
            Request::ListLabels => self.call("Properties/List", Empty {}).map(own_labels),
        }
    }

    fn call<R>(self, method: &str, request: impl prost::Message + 'static) -> Result<R, CallError>
    where
        R: prost::Message + Default + 'static,
    {
        self.client.call(self.mdm, method, request, self.timeout)
    }
}

fn own_volumes(list: pb::ListVolumesReply, names: &ClientNames) -> Reply {
    let client = |mapping: &pb::Mapping| names.get(&mapping.sdc_id).cloned().unwrap_or_default();
    let own = list.volumes.into_iter().filter(|volume| volume.name.starts_with(PREFIX));
    let mut volumes: Vec<_> = own
        .map(|pb::Volume { id, name, size_bytes, mappings }| ListedVolume {
            name,
            id,
            size: size_bytes,
            clients: mappings.iter().map(client).collect(),
        })
        .collect();
    volumes.sort();
    Reply::Volumes(volumes)
}

fn own_labels(list: pb::ListPropertiesReply) -> Reply {
    let own = list.rows.into_iter().filter(|row| row.name.starts_with(PREFIX));
    let mut labels: Vec<_> = own.filter_map(|mut row| Some((row.name, row.labels.remove(LABEL)?))).collect();
    labels.sort();
    Reply::Labels(labels)
}
