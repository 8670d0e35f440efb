//! Rows of the cluster as a whole: identity, counters, settings and secrets.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{
    ids::{
        ClientId, ClusterGeneration, ClusterId, DeviceId, DomainId, FaultSetId, KeyId, LogTime, MdmId, PoolId,
        Revision, SdcId, SdsId, StoreUuid, TokenId, VolumeId,
    },
    mdm_history_position::LeadershipMark,
    pb::GraceTerms,
};

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{invalid_key, keyed, parse_key},
    optional, proto,
};
use crate::state::{
    model::{
        BarrierId, CatalogRecovery, Cluster, Counters, DataLoss, EvictionHold, JobId, Leadership, Lineage, Link,
        MdmHost, MdmStores, Position, Properties, RemovedHost, Secret, SecretRow, Setting, Settings, TokenChain,
    },
    table::Table,
};

/// A row of the MDM state's `config` table, which holds cluster-wide records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConfigRow {
    /// The row that holds the cluster's identity.
    Cluster(Cluster),
    /// The row that holds the last id allocated for each kind of object.
    Counters(Counters),
    /// The row that holds the Raft log position of the last command applied.
    Position(Position),
    /// Ends of the hash chain over IO token records.
    TokenChain(TokenChain),
    /// Settings changed by an operator.
    Settings(Settings),
    /// The last time the mass-failure guard triggered.
    EvictionHold(EvictionHold),
    /// The store UUID of each MDM id.
    MdmStores(MdmStores),
    /// MDMs that were removed and not added again.
    RemovedMdms(BTreeSet<MdmId>),
    /// MDMs that are spares whenever they have no vote.
    SpareMdms(BTreeSet<MdmId>),
    /// The new MDM of each unfinished replacement, by the old one.
    MdmSuccessors(BTreeMap<MdmId, MdmId>),
    /// What operators have said about the hosts of MDMs.
    MdmHosts(BTreeMap<MdmId, MdmHost>),
    /// The networks of the NVMe hosts that operators may create.
    HostPolicy(Vec<String>),
    /// Where the NSIDs of removed NVMe hosts had got to.
    RemovedHosts(Vec<RemovedHost>),
    /// The API addresses of the MDMs from before restores.
    FormerMdms(Vec<String>),
    /// The data losses that no administrator has acknowledged.
    DataLosses(Vec<DataLoss>),
    /// The terms of the grace that servers may still use, oldest first.
    Grace(Vec<GraceTerms>),
}

pflex_proto::spelled! {
    /// Identifies a row of the MDM state's `config` table. The stored key is the text form.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    #[allow(missing_docs, reason = "as `ConfigRow`")]
    pub enum ConfigKey {
        Cluster = "cluster",
        Counters = "counters",
        Position = "position",
        TokenChain = "token-chain",
        Settings = "settings",
        EvictionHold = "eviction-hold",
        MdmStores = "mdm-stores",
        RemovedMdms = "removed-mdms",
        SpareMdms = "spare-mdms",
        MdmSuccessors = "mdm-successors",
        MdmHosts = "mdm-hosts",
        HostPolicy = "host-policy",
        RemovedHosts = "removed-hosts",
        FormerMdms = "former-mdms",
        DataLosses = "data-losses",
        Grace = "grace",
    }
}

impl Row for ConfigRow {
    const TABLE: Table = Table::Config;
    type Key = ConfigKey;

    fn is_key(key: &[u8]) -> bool {
        !Properties::is_key(key)
    }

    fn is_bookkeeping(key: ConfigKey) -> bool {
        key == ConfigKey::Position
    }

    fn key(&self) -> ConfigKey {
        match self {
            Self::Cluster(_) => ConfigKey::Cluster,
            Self::Counters(_) => ConfigKey::Counters,
            Self::Position(_) => ConfigKey::Position,
            Self::TokenChain(_) => ConfigKey::TokenChain,
            Self::Settings(_) => ConfigKey::Settings,
            Self::EvictionHold(_) => ConfigKey::EvictionHold,
            Self::MdmStores(_) => ConfigKey::MdmStores,
            Self::RemovedMdms(_) => ConfigKey::RemovedMdms,
            Self::SpareMdms(_) => ConfigKey::SpareMdms,
            Self::MdmSuccessors(_) => ConfigKey::MdmSuccessors,
            Self::MdmHosts(_) => ConfigKey::MdmHosts,
            Self::HostPolicy(_) => ConfigKey::HostPolicy,
            Self::RemovedHosts(_) => ConfigKey::RemovedHosts,
            Self::FormerMdms(_) => ConfigKey::FormerMdms,
            Self::DataLosses(_) => ConfigKey::DataLosses,
            Self::Grace(_) => ConfigKey::Grace,
        }
    }

    fn encode_key(key: ConfigKey) -> Vec<u8> {
        key.as_str().as_bytes().to_vec()
    }

    fn encode(&self) -> Vec<u8> {
        match self {
            Self::Cluster(cluster) => encode_value(&proto::Cluster {
                id: cluster.id.as_bytes().to_vec(),
                name: cluster.name.clone(),
                generation: cluster.generation.get(),
                newest_key: cluster.newest_key.get(),
                recovering: cluster.recovering,
                devices_of_backup: cluster.devices_of_backup.map_or(0, DeviceId::get),
                leaderships: cluster.lineage.leaderships.iter().map(leadership_row).collect(),
                unaccounted_volumes: cluster.lineage.unaccounted.iter().map(volumes_row).collect(),
                volumes_unnamed: cluster.volumes_unnamed,
                revision_of_backup: cluster.revision_of_backup.get(),
                closed: cluster.requires_authentication,
                content_checks: cluster.content_checks,
                catalogs: cluster.catalogs.map(|it| proto::CatalogRecovery {
                    last_server: it.last_server.get(),
                    without_backup: it.without_backup,
                }),
            }),
            Self::Counters(c) => encode_value(&proto::Counters {
                domain: c.domain.get(),
                pool: c.pool.get(),
                fault_set: c.fault_set.get(),
                sds: c.sds.get(),
                device: c.device.get(),
                sdc: c.sdc.get(),
                node: c.node,
                volume: c.volume.get(),
                token: c.token.get(),
                client: c.client.get(),
                cut: c.barrier.0,
                job: c.job.0,
            }),
            Self::Position(position) => encode_value(&proto::Position {
                revision: position.revision.get(),
                log_time_ms: position.log_time.get(),
                keeps_lineage: position.keeps_lineage,
                command_version_used: position.command_version_used,
            }),
            Self::TokenChain(chain) => {
                encode_value(&proto::TokenChain { anchor: chain.anchor.0.to_vec(), head: chain.head.0.to_vec() })
            }
            Self::Settings(settings) => encode_value(&proto::Settings {
                chosen: settings.overrides().map(|(key, value)| (key.to_owned(), value)).collect(),
            }),
            Self::MdmStores(stores) => {
                let stores = stores.iter().map(|(id, store)| (id.get(), store.as_bytes().to_vec()));
                encode_value(&proto::MdmStores { stores: stores.collect() })
            }
            Self::SpareMdms(spares) => {
                encode_value(&proto::SpareMdms { ids: spares.iter().copied().map(MdmId::get).collect() })
            }
            Self::MdmSuccessors(successors) => {
                let successors = successors.iter().map(|(old, new)| (old.get(), new.get()));
                encode_value(&proto::MdmSuccessors { successors: successors.collect() })
            }
            Self::MdmHosts(hosts) => {
                encode_value(&proto::MdmHosts { mdms: hosts.iter().map(|(id, host)| (id.get(), *host)).collect() })
            }
            Self::RemovedMdms(removed) => {
                encode_value(&proto::RemovedMdms { ids: removed.iter().copied().map(MdmId::get).collect() })
            }
            Self::HostPolicy(networks) => encode_value(&proto::HostPolicy { networks: networks.clone() }),
            Self::RemovedHosts(hosts) => encode_value(&proto::RemovedHosts { hosts: hosts.clone() }),
            Self::FormerMdms(addresses) => encode_value(&proto::FormerMdms { addresses: addresses.clone() }),
            Self::DataLosses(losses) => encode_value(&proto::DataLosses { losses: losses.clone() }),
            Self::Grace(terms) => encode_value(&proto::Grace { terms: terms.clone() }),
            Self::EvictionHold(hold) => encode_value(&proto::EvictionHold { by: hold.by, at_log_ms: hold.at.get() }),
        }
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let key = ConfigKey::ALL
            .into_iter()
            .find(|known| known.as_str().as_bytes() == key)
            .ok_or_else(|| invalid_key(key))?;
        Ok(match key {
            ConfigKey::Cluster => {
                let row: proto::Cluster = decode_value(value)?;
                Self::Cluster(Cluster {
                    id: ClusterId::from_slice(&row.id).map_err(|why| invalid_field("cluster id", why))?,
                    name: row.name,
                    generation: ClusterGeneration(row.generation),
                    newest_key: KeyId(row.newest_key),
                    recovering: row.recovering,
                    devices_of_backup: optional(row.devices_of_backup).or(row.catalogs.map(|_| DeviceId(0))),
                    volumes_unnamed: row.volumes_unnamed,
                    revision_of_backup: Revision(row.revision_of_backup),
                    requires_authentication: row.closed,
                    content_checks: row.content_checks,
                    catalogs: row.catalogs.map(|it| CatalogRecovery {
                        last_server: SdsId(it.last_server),
                        without_backup: it.without_backup,
                    }),
                    lineage: Lineage {
                        leaderships: row.leaderships.iter().map(leadership).collect(),
                        unaccounted: row
                            .unaccounted_volumes
                            .iter()
                            .map(|ids| (VolumeId(ids.first), VolumeId(ids.last)))
                            .collect(),
                    },
                })
            }
            ConfigKey::Counters => {
                let row: proto::Counters = decode_value(value)?;
                Self::Counters(Counters {
                    domain: DomainId(row.domain),
                    pool: PoolId(row.pool),
                    fault_set: FaultSetId(row.fault_set),
                    sds: SdsId(row.sds),
                    device: DeviceId(row.device),
                    sdc: SdcId(row.sdc),
                    node: row.node,
                    volume: VolumeId(row.volume),
                    token: TokenId(row.token),
                    client: ClientId(row.client),
                    barrier: BarrierId(row.cut),
                    job: JobId(row.job),
                })
            }
            ConfigKey::Position => {
                let row: proto::Position = decode_value(value)?;
                Self::Position(Position {
                    revision: Revision(row.revision),
                    log_time: LogTime(row.log_time_ms),
                    keeps_lineage: row.keeps_lineage,
                    command_version_used: row.command_version_used,
                })
            }
            ConfigKey::TokenChain => {
                let row: proto::TokenChain = decode_value(value)?;
                Self::TokenChain(TokenChain { anchor: link(&row.anchor)?, head: link(&row.head)? })
            }
            ConfigKey::Settings => {
                let row: proto::Settings = decode_value(value)?;
                let mut settings = Settings::default();
                for (key, value) in row.chosen {
                    // Ignore settings that this version does not know.
                    if let Some(setting) = Setting::from_key(&key) {
                        settings.set(setting, value);
                    }
                }
                Self::Settings(settings)
            }
            ConfigKey::MdmStores => {
                let row: proto::MdmStores = decode_value(value)?;
                let store = |(id, store): (u64, Vec<u8>)| {
                    Ok((MdmId(id), StoreUuid::from_slice(&store).map_err(|why| invalid_field("store", why))?))
                };
                Self::MdmStores(row.stores.into_iter().map(store).collect::<Result<_, RowError>>()?)
            }
            ConfigKey::SpareMdms => {
                let row: proto::SpareMdms = decode_value(value)?;
                Self::SpareMdms(row.ids.into_iter().map(MdmId).collect())
            }
            ConfigKey::MdmSuccessors => {
                let row: proto::MdmSuccessors = decode_value(value)?;
                Self::MdmSuccessors(row.successors.into_iter().map(|(old, new)| (MdmId(old), MdmId(new))).collect())
            }
            ConfigKey::MdmHosts => {
                let row: proto::MdmHosts = decode_value(value)?;
                Self::MdmHosts(row.mdms.into_iter().map(|(id, host)| (MdmId(id), host)).collect())
            }
            ConfigKey::RemovedMdms => {
                let row: proto::RemovedMdms = decode_value(value)?;
                Self::RemovedMdms(row.ids.into_iter().map(MdmId).collect())
            }
            ConfigKey::HostPolicy => Self::HostPolicy(decode_value::<proto::HostPolicy>(value)?.networks),
            ConfigKey::RemovedHosts => Self::RemovedHosts(decode_value::<proto::RemovedHosts>(value)?.hosts),
            ConfigKey::FormerMdms => Self::FormerMdms(decode_value::<proto::FormerMdms>(value)?.addresses),
            ConfigKey::DataLosses => Self::DataLosses(decode_value::<proto::DataLosses>(value)?.losses),
            ConfigKey::Grace => Self::Grace(decode_value::<proto::Grace>(value)?.terms),
            ConfigKey::EvictionHold => {
                let row: proto::EvictionHold = decode_value(value)?;
                Self::EvictionHold(EvictionHold { by: row.by, at: LogTime(row.at_log_ms) })
            }
        })
    }
}

const fn leadership_row(leadership: &Leadership) -> proto::Leadership {
    proto::Leadership { from: leadership.from.get(), mark: leadership.mark.0 }
}

const fn leadership(row: &proto::Leadership) -> Leadership {
    Leadership { from: Revision(row.from), mark: LeadershipMark(row.mark) }
}

const fn volumes_row((first, last): &(VolumeId, VolumeId)) -> proto::VolumeIds {
    proto::VolumeIds { first: first.get(), last: last.get() }
}

/// Decodes a 32-byte link of the hash chain over IO token records.
pub(super) fn link(bytes: &[u8]) -> Result<Link, RowError> {
    bytes.try_into().map(Link).map_err(|_| invalid_field("link", format_args!("{} bytes long", bytes.len())))
}

impl Row for SecretRow {
    keyed!(Secrets, KeyId, |row| row.key);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Secret {
            secret: self.secret.0.to_vec(),
            last_expiry_log_ms: self.last_expiry.map_or(0, LogTime::get),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Secret = decode_value(value)?;
        let length = row.secret.len();
        let secret = row.secret.try_into().map_err(|_| invalid_field("secret", format_args!("{length} bytes long")))?;
        let last_expiry = Some(LogTime(row.last_expiry_log_ms)).filter(|at| *at > LogTime(0));
        Ok(Self { key: parse_key(key)?, secret: Secret(secret), last_expiry })
    }
}
