//! Hands a volume over to one client: `handover HOST:PORT VOLUME CLIENT`.

use std::error::Error;

use pflex_admin::{Admin, mdm_read, pb};
use pflex_common::{mdm::MdmClient, net::TlsContext};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, mdm, volume, client] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: handover HOST:PORT VOLUME CLIENT".into());
    };
    hand_over(mdm, volume, client).await
}

pub(crate) async fn hand_over(mdm: &str, name: &str, client: &str) -> Result<(), Box<dyn Error>> {
    // For a secured cluster, also call `TlsContext::trust_ca` and `MdmClient::set_token`.
    let admin = Admin::new(MdmClient::new("handover", vec![mdm.parse()?], &TlsContext::plaintext()));
    let request = pb::ListRequest { stale: false, name: name.to_owned(), brief: false };
    let volume = mdm_read!(admin, Admin.list_volumes(request))?.volumes.pop().ok_or("no such volume")?;
    if let Some(places) = admin.where_attached(&volume).await? {
        return Err(format!("{name} is {places}").into());
    }
    let former: Vec<_> = volume.mappings.iter().map(|mapping| mapping.sdc_id).collect();
    admin.unmap_and_fence(volume.id, &former).await?;
    let request = pb::MapVolumeIfRequest {
        volume: volume.name,
        sdc: client.to_owned(),
        access: pb::Access::ReadWrite.into(),
        exclusive: true,
        ..Default::default()
    };
    admin.map_volume_if(request).await?;
    Ok(())
}
