//! The first command of a cluster.

use pflex_proto::ids::{ClusterId, KeyId};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, auth::secret_rotation::secret, done, validate},
        feature,
        model::{Cluster, Position},
        rows::config::ConfigRow,
    },
};

impl feature::Admin {
    /// Sets the cluster's identity and first IO token secret. A second bootstrap is rejected, so several MDMs may
    /// safely try.
    pub(in crate::state::apply) fn bootstrap(
        &mut self,
        context: Context,
        bootstrap: &proto::BootstrapCluster,
    ) -> Effect {
        if let Some(cluster) = self.cluster() {
            let what = "it is already bootstrapped, and its identity cannot change";
            return Err(CommandRejection::new(ErrorCode::AlreadyExists, format!("cluster {}", cluster.id), what));
        }
        let id = ClusterId::from_slice(&bootstrap.cluster_id)
            .map_err(|why| validate::invalid("cluster", format!("its id is not a UUID: {why}")))?;
        let secret = secret(&bootstrap.secret)?;
        if bootstrap.key_id == 0 {
            return Err(validate::invalid("cluster", "the key id of the IO token secret must not be 0"));
        }
        let key = KeyId(bootstrap.key_id);
        if let Some(founding) = &bootstrap.founding {
            self.auth_mut().bootstrap_secured(context, founding)?;
        }
        self.put(ConfigRow::Cluster(Cluster::new(id, key, bootstrap.founding.is_some())));
        self.put(ConfigRow::Position(Position { keeps_lineage: true, ..self.position() }));
        self.auth_mut().add_secret(key, secret);
        done(0_u64)
    }

    pub(in crate::state::apply) fn bootstrap_event(bootstrap: &proto::BootstrapCluster) -> AuditEvent {
        let what = match &bootstrap.founding {
            Some(founding) => {
                format!("bootstrapped with a certificate authority and the administrator {}", founding.user)
            }
            None => "bootstrapped".to_owned(),
        };
        AuditEvent::new("cluster.bootstrap", "cluster", what)
    }
}
