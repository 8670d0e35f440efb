//! `pflex volume manifest`: the Kubernetes objects through which pods use existing volumes.

use std::collections::BTreeMap;

use pflex_admin::mdm_read;
use pflex_common::claim::{Claim, NAME_LABEL, NAMESPACE_LABEL};
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{EntityKind, ListBackupsRequest, Volume},
};

use crate::{
    base::error::{Exit, Failure},
    cli::{backup::claims::volumes_of_claim, cluster, env::CommandEnv, help::name_completion::NameKind},
    connection::{
        lists::{expect_one, list_named},
        session::{Freshness, Session},
        status::fetch_status,
    },
    output::{self, Document, Format, Record, Value},
};

const FRESH: Freshness = Freshness::Linearizable;

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct ManifestArgs {
    /// The volumes [default: those whose labels name --claim or --namespace, except those that the driver created
    /// here].
    #[arg(value_name = "VOLUME", required_unless_present_any = ["claim", "namespace"])]
    #[arg(add = NameKind::Volumes.candidates())]
    volumes: Vec<String>,
    /// The claim [default: the one in the volume's labels].
    #[arg(long, value_name = "NAMESPACE/NAME")]
    claim: Option<Claim>,
    /// All volumes that had a claim in this namespace.
    #[arg(long, conflicts_with_all = ["claim", "volumes"])]
    namespace: Option<String>,
    /// The StorageClass, which decides whether the claim can grow.
    #[arg(long, value_name = "NAME", default_value = "pflex")]
    storage_class: String,
    /// The chart's csi.driverName.
    #[arg(long, value_name = "NAME", default_value = "csi.pflex.io")]
    driver_name: String,
    /// A raw block volume instead of a file system.
    #[arg(long)]
    block: bool,
    /// How pods may use it.
    #[arg(long, value_name = "MODE", default_value = "ReadWriteOnce")]
    #[arg(value_parser = ["ReadWriteOnce", "ReadWriteOncePod", "ReadOnlyMany", "ReadWriteMany"])]
    access_mode: String,
    /// Whether the volume stays when the claim is deleted.
    #[arg(long, value_name = "POLICY", default_value = "Retain", value_parser = ["Retain", "Delete"])]
    reclaim_policy: String,
    /// The Secret with the key of encrypted volumes, by default in the claim's namespace.
    #[arg(long, value_name = "[NAMESPACE/]NAME")]
    key_secret: Option<String>,
}

pub(super) async fn print(env: &CommandEnv, session: &Session, args: &ManifestArgs) -> Result<(), Failure> {
    let cluster_id = cluster::cluster_id(&fetch_status(session, FRESH).await?);
    let mut items = Vec::new();
    for (claim, volume) in claimed_volumes(session, args).await? {
        items.extend(objects(args, &cluster_id, &volume, &claim)?);
        if !volume.mappings.is_empty() {
            eprintln!("warning: volume {} is mapped; no other node can use it until it is unmapped", volume.name);
        }
    }
    let list = Record::new("List")
        .column("apiVersion", "API VERSION", "v1")
        .column("kind", "KIND", "List")
        .hidden("items", items);
    let format = if env.format(Format::Yaml) == Format::Json { Format::Json } else { Format::Yaml };
    output::print(&Document::One(list), format)
}

async fn claimed_volumes(session: &Session, args: &ManifestArgs) -> Result<BTreeMap<Claim, Volume>, Failure> {
    let what = "find the volumes and their claims";
    let rows = session.leader().await?.properties(EntityKind::Volume, "").await.map_err(session.failed(what))?.rows;
    let labelled: BTreeMap<_, _> =
        rows.iter().filter_map(|row| Some((row.id, Claim::from_labels(|key| row.labels.get(key))?))).collect();
    let mut names = args.volumes.clone();
    if names.is_empty() {
        let is_chosen = |it: &Claim| args.claim.as_ref() == Some(it) || args.namespace.as_ref() == Some(&it.namespace);
        for row in &rows {
            let Some(claim) = labelled.get(&row.id).filter(|claim| is_chosen(claim)) else { continue };
            // Such a volume has a PersistentVolume already, perhaps in another Kubernetes cluster. Backups and
            // replication do not carry the attribute.
            if row.attributes.as_ref().is_some_and(|it| it.csi_source.is_some()) {
                eprintln!(
                    "skipping volume {} of claim {claim}: the driver created it here; name it if its \
                     PersistentVolume is gone",
                    row.name
                );
            } else {
                names.push(by_id(row.id));
            }
        }
    }
    let mut found = BTreeMap::new();
    for name in &names {
        let volume = expect_one(
            mdm_read!(session, what, FRESH, Admin.list_volumes(list_named(FRESH, name)))?.volumes,
            "volume",
            name,
        )?;
        let Some(claim) = args.claim.as_ref().or(labelled.get(&volume.id)) else {
            return Err(Failure::new(Exit::Usage, format!("volume {name} has no claim in its labels"))
                .remedy("give --claim NAMESPACE/NAME"));
        };
        if labelled.get(&volume.id) != Some(claim) {
            eprintln!(
                "warning: the labels of volume {0} do not name claim {claim}, and backups find claims by them; run \
                 `pflex label set volume {0} {NAMESPACE_LABEL}={1} {NAME_LABEL}={2}`",
                volume.name, claim.namespace, claim.name
            );
        }
        if args.volumes.is_empty() {
            check_no_rival(session, &volume, claim).await?;
        }
        if let Some(other) = found.insert(claim.clone(), volume) {
            let why = format!("volumes {} and {} would both have the claim {claim}", other.name, found[claim].name);
            return Err(Failure::new(Exit::Conflict, why).remedy("name one of them"));
        }
    }
    if found.is_empty() {
        return Err(Failure::new(Exit::NotFound, "no restored volume has such a claim")
            .remedy("restore it first, or see `pflex label list volume`"));
    }
    Ok(found)
}

/// Refuses a volume that the backups show beside another one of the same claim. It may be another Kubernetes cluster's.
async fn check_no_rival(session: &Session, volume: &Volume, claim: &Claim) -> Result<(), Failure> {
    let what = format!("find the backups of claim {claim}");
    for newest in mdm_read!(session, &what, FRESH, Backups.list_newest(list_named(FRESH, &by_id(volume.id))))?.backups {
        let request = ListBackupsRequest { target: newest.target, ..Default::default() };
        let backups = mdm_read!(session, &what, FRESH, Backups.list(request))?.backups;
        let own = backups.iter().find(|backup| backup.id == newest.backup).map(|backup| &backup.cluster_id);
        let rivals = volumes_of_claim(claim, backups.iter().filter(|backup| Some(&backup.cluster_id) == own));
        if let Some((rival, backup)) =
            rivals.into_values().find(|(it, _)| it.volume_id != volume.id && it.project == volume.project)
        {
            let why = format!(
                "volume {} has the claim {claim}, and so had {} in backup {}",
                volume.name, rival.name, backup.id
            );
            return Err(Failure::new(Exit::Conflict, why).remedy("name the volume, after restoring it if need be"));
        }
    }
    Ok(())
}

/// Returns a PersistentVolume and its claim, which can bind only to each other. The driver detects the file system.
fn objects(args: &ManifestArgs, cluster_id: &str, volume: &Volume, claim: &Claim) -> Result<[Value; 2], Failure> {
    if volume.frozen && (volume.snapshot_of != 0 || args.access_mode != "ReadOnlyMany") {
        return Err(Failure::new(Exit::Conflict, format!("volume {} is a snapshot or a standby volume", volume.name))
            .remedy("clone it, or promote its replication"));
    }
    let reference =
        |namespace: &str, name: &str| Value::Object(vec![("namespace", namespace.into()), ("name", name.into())]);
    let mut csi =
        vec![("driver", (&args.driver_name).into()), ("volumeHandle", format!("{cluster_id}:{}", volume.id).into())];
    if !volume.wrapped_key.is_empty() {
        let missing =
            || Failure::new(Exit::Usage, format!("volume {} is encrypted", volume.name)).remedy("give --key-secret");
        let secret = args.key_secret.as_ref().ok_or_else(missing)?;
        let (namespace, name) = secret.split_once('/').unwrap_or((&claim.namespace, secret));
        csi.push(("nodeStageSecretRef", reference(namespace, name)));
    }
    let size = || Value::Object(vec![("storage", format!("{}Ki", volume.size_bytes >> 10).into())]);
    let object = |kind: &str, metadata, mut spec: Vec<(&'static str, Value)>| {
        spec.push(("storageClassName", (&args.storage_class).into()));
        spec.push(("accessModes", vec![args.access_mode.clone()].into()));
        spec.push(("volumeMode", if args.block { "Block" } else { "Filesystem" }.into()));
        Value::Object(vec![
            ("apiVersion", "v1".into()),
            ("kind", kind.into()),
            ("metadata", metadata),
            ("spec", Value::Object(spec)),
        ])
    };
    // Not the volume's name, which the PersistentVolume from before the restore may still have.
    let name = format!("pflex-{cluster_id:.8}-{}", volume.id);
    let owner = Value::Object(vec![("pv.kubernetes.io/provisioned-by", (&args.driver_name).into())]);
    let of_volume = vec![
        ("capacity", size()),
        ("claimRef", reference(&claim.namespace, &claim.name)),
        ("persistentVolumeReclaimPolicy", (&args.reclaim_policy).into()),
        ("csi", Value::Object(csi)),
    ];
    let of_claim = vec![("volumeName", (&name).into()), ("resources", Value::Object(vec![("requests", size())]))];
    Ok([
        object("PersistentVolume", Value::Object(vec![("name", name.into()), ("annotations", owner)]), of_volume),
        object("PersistentVolumeClaim", reference(&claim.namespace, &claim.name), of_claim),
    ])
}
