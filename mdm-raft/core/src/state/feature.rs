//! The features of the state, and what each may change.
//!
//! A feature is a view of the [`State`]. Its queries and command handlers are its methods, in the files of its name.
//! It can read every table, but gets no `&mut State`. The table below is all that it can write:
//!
//! - `owns`: it alone adds and removes these rows. Each table has one owner.
//! - `updates`: it may change existing rows of another feature's table.
//! - `shares`: it may also add and remove rows there. `ConfigRow` holds the singletons of many features, and a
//!   recovery rebuilds most tables from the servers' reports.
//! - `calls`: it may run these features' handlers.
//!
//! Users, backups and peers keep several tables each in a type of their own (`owned_tables!`).

use std::ops::Deref;

use pflex_proto::ids::{VolumeId, VtreeId};
use ref_cast::RefCast;

use super::{
    State, Tracked,
    apply::{Accounts, BackupTables, Peers},
    model::{self, Counters},
    rows::{Row, config::ConfigRow},
};

/// A row type and its table.
pub(super) trait Stored: Row {
    fn table(state: &mut State) -> &mut Tracked<Self>;
}

#[diagnostic::on_unimplemented(message = "`{Self}` may not add or remove rows of `{R}`; call their owner")]
pub(super) trait Owns<R> {}

#[diagnostic::on_unimplemented(message = "`{Self}` may not change rows of `{R}`; see `state/feature.rs`")]
pub(super) trait Updates<R> {}

macro_rules! features {
    ($(#[$doc:meta] $name:ident: $view:ident $(, $handler:ident)? {
        $(owns: $($owned:ident in $table:ident),+;)?
        $(updates: $($updated:ident),+;)?
        $(shares: $($shared:ty),+;)?
        $(calls: $($callee:ident: $called:ident),+;)?
    })*) => {$(
        #[$doc]
        #[derive(RefCast)]
        #[repr(transparent)]
        pub struct $name(State);

        impl Deref for $name {
            type Target = State;

            fn deref(&self) -> &State {
                &self.0
            }
        }

        impl State {
            #[$doc]
            pub fn $view(&self) -> &$name {
                $name::ref_cast(self)
            }

            $(pub(super) fn $handler(&mut self) -> &mut $name {
                $name::ref_cast_mut(self)
            })?
        }

        $($(
            impl Stored for model::$owned {
                fn table(state: &mut State) -> &mut Tracked<Self> {
                    &mut state.$table
                }
            }
            impl Owns<model::$owned> for $name {}
            impl Updates<model::$owned> for $name {}
        )+)?
        $($(impl Updates<model::$updated> for $name {})+)?
        $($(impl Owns<$shared> for $name {} impl Updates<$shared> for $name {})+)?
        $(impl $name {
            $(pub(super) fn $callee(&mut self) -> &mut $called {
                $called::ref_cast_mut(&mut self.0)
            })+
        })?

        #[allow(dead_code, reason = "no feature needs every kind of write")]
        impl $name {
            pub(super) fn put<R: Stored>(&mut self, row: R) where Self: Owns<R> {
                R::table(&mut self.0).put(row);
            }

            pub(super) fn remove<R: Stored>(&mut self, key: R::Key) -> Option<R> where Self: Owns<R> {
                R::table(&mut self.0).remove(key)
            }

            /// Changes a row in place, if it exists.
            pub(super) fn update<R: Stored>(&mut self, key: R::Key, change: impl FnOnce(&mut R))
            where
                Self: Updates<R>,
            {
                R::table(&mut self.0).update(key, change);
            }

            pub(super) fn replace<R: Stored>(&mut self, row: R) where Self: Updates<R> {
                let table = R::table(&mut self.0);
                debug_assert!(table.contains(row.key()), "only the owner of a table adds rows");
                table.put(row);
            }

            /// Allocates an id from the counter that `next` advances.
            pub(super) fn allocate_id<Id>(&mut self, next: impl FnOnce(&mut Counters) -> Id) -> Id {
                let mut counters = self.counters();
                let id = next(&mut counters);
                self.0.config.put(ConfigRow::Counters(counters));
                id
            }
        }
    )*};
}

features! {
    /// The cluster's identity, members and settings, and the names and properties of all objects.
    Admin: admin, admin_mut {
        owns: Properties in properties;
        updates: Domain, FaultSet, Pool, Sdc, Sds;
        shares: ConfigRow;
        calls: audit_mut: Audit, auth_mut: Auth, nodes_mut: Nodes, recovery_mut: Recovery, snapshots_mut: Snapshots,
            topology_mut: Topology, volumes_mut: Volumes;
    }
    /// What the consoles share about alerts.
    Alerts: alerts, alerts_mut {
        owns: SharedAlerts in shared_alerts;
    }
    /// The audit trail.
    Audit: audit, audit_mut {
        owns: Event in events;
    }
    /// Secrets, IO tokens, certificate authorities and join tokens.
    Auth: auth, auth_mut {
        owns: SecretRow in secrets, IoToken in tokens, RejectedTokens in bad_tokens, TrustedCa in authorities,
            CaKey in authority_keys, JoinToken in join_tokens;
        updates: Sdc;
        shares: ConfigRow;
        calls: audit_mut: Audit, topology_mut: Topology;
    }
    /// Backups of volumes: targets, schedules and jobs.
    Backups: backups, backups_mut {
        updates: Volume;
        calls: snapshots_mut: Snapshots, volumes_mut: Volumes;
    }
    /// The space of pools and volumes.
    Capacity: capacity {}
    /// The explanations of `pflex why`.
    Causes: causes {}
    /// Coded pools and the holders of their shards.
    Erasure: erasure, erasure_mut {
        updates: Pg, Pool, Volume;
        calls: pgs_mut: Pgs, rebuild_mut: Rebuild, snapshots_mut: Snapshots, topology_mut: Topology;
    }
    /// Liveness, reachability, scrubs and lost data.
    Health: health, health_mut {
        owns: Health in health, HeartbeatLog in heartbeats, ClusterMetrics in metrics;
        updates: Device, Pool, Sds;
        shares: ConfigRow;
        calls: pgs_mut: Pgs, verification_mut: Verification;
    }
    /// The machines that daemons run on, their chores, and the cluster's upgrade.
    Nodes: nodes, nodes_mut {
        owns: NodeRecord in node_records, Upgrade in upgrades;
        updates: Sds;
        shares: ConfigRow;
        calls: pgs_mut: Pgs, rebuild_mut: Rebuild, topology_mut: Topology;
    }
    /// The checks of the state's invariants.
    Invariants: invariants {}
    /// NVMe hosts, gateways and claims.
    Nvme: nvme, nvme_mut {
        owns: HostSecrets in host_secrets;
        updates: Sdc, Volume;
        shares: ConfigRow;
        calls: pgs_mut: Pgs, topology_mut: Topology;
    }
    /// Placement groups and their epochs.
    Pgs: pgs, pgs_mut {
        owns: Pg in pgs;
        updates: Pool;
        shares: ConfigRow;
        calls: erasure_mut: Erasure, health_mut: Health, rebuild_mut: Rebuild, recovery_mut: Recovery;
    }
    /// Projects, their quotas, and what their credentials may do.
    Projects: projects, projects_mut {
        owns: Project in projects;
        updates: Policy, Sdc, Volume;
    }
    /// Rebuilds, rebalancing and drains.
    Rebuild: rebuild, rebuild_mut {
        owns: Job in jobs;
        updates: Device, Event, Pool;
        shares: ConfigRow;
        calls: erasure_mut: Erasure, pgs_mut: Pgs;
    }
    /// What follows a restore of the MDMs: the servers' reports and catalogs.
    Recovery: recovery, recovery_mut {
        owns: PgReports in pg_reports, ReportedTree in reported_trees, CatalogPart in catalog_parts;
        shares: ConfigRow, model::Device, model::Domain, model::FaultSet, model::Mapping, model::Pg, model::Pool,
            model::Sdc, model::Sds, model::Volume, model::VolumeTree;
        calls: audit_mut: Audit, health_mut: Health, nvme_mut: Nvme, pgs_mut: Pgs, projects_mut: Projects,
            topology_mut: Topology, verification_mut: Verification, volumes_mut: Volumes;
    }
    /// Replication to other clusters.
    Replications: replications, replications_mut {
        owns: Replication in replications;
        updates: Volume;
        calls: snapshots_mut: Snapshots, volumes_mut: Volumes;
    }
    /// Exactly-once sessions.
    Sessions: sessions, sessions_mut {
        owns: Session in sessions, StoredOutcome in outcomes;
    }
    /// Snapshots, their layer trees, barriers and schedules.
    Snapshots: snapshots, snapshots_mut {
        owns: VolumeTree in trees, Barrier in barriers, Policy in policies;
        updates: Volume;
        calls: backups_mut: Backups, replications_mut: Replications, sessions_mut: Sessions, volumes_mut: Volumes;
    }
    /// Domains, pools, servers, devices and clients.
    Topology: topology, topology_mut {
        owns: Domain in domains, Pool in pools, FaultSet in fault_sets, Sds in sds, Device in devices, Sdc in sdcs,
            ControlDaemon in control_daemons, NodeMetadata in metadata, HistoryRow in history;
        updates: Pg;
        calls: erasure_mut: Erasure, health_mut: Health, pgs_mut: Pgs, rebuild_mut: Rebuild, recovery_mut: Recovery,
            volumes_mut: Volumes;
    }
    /// Content checks, and the comparison of replicas.
    Verification: verification, verification_mut {
        owns: Difference in differences;
        updates: Device, Pg, Volume;
        shares: ConfigRow;
        calls: rebuild_mut: Rebuild;
    }
    /// Volumes, their mappings and their moves.
    Volumes: volumes, volumes_mut {
        owns: Volume in volumes, Mapping in mappings;
        updates: Pool, Sdc, VolumeTree;
        calls: admin_mut: Admin, erasure_mut: Erasure, snapshots_mut: Snapshots;
    }
}

impl Stored for ConfigRow {
    fn table(state: &mut State) -> &mut Tracked<Self> {
        &mut state.config
    }
}

impl Auth {
    pub(super) const fn accounts_mut(&mut self) -> &mut Accounts {
        &mut self.0.accounts
    }
}

impl Backups {
    pub(super) const fn tables(&mut self) -> &mut BackupTables {
        &mut self.0.backups
    }
}

impl Replications {
    pub(super) const fn peers_mut(&mut self) -> (&mut Peers, &Tracked<model::Replication>) {
        (&mut self.0.peers, &self.0.replications)
    }
}

impl Volumes {
    pub(super) fn refresh_transfers(&mut self) {
        self.0.refresh_transfers();
    }

    /// Takes a removed internal volume out of the indexes, which were already refreshed for this command.
    pub(super) fn unindex_internal(&mut self, entry: &(String, VolumeId), tree: VtreeId) {
        self.0.names.internal.remove(entry);
        self.0.names.trees.remove(&(tree, entry.1));
    }
}
