//! Rotation of the secret that signs IO tokens (safety rule S21). A new generation is created, starts signing once
//! every live SDS can verify with it, and is dropped when its last token has expired. At most two are valid at a time,
//! so rotations cannot overlap.

use pflex_proto::ids::{KeyId, LogTime};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, validate},
        feature,
        limits::TOKEN_LIFETIME_MS,
        model::{Cluster, Secret, SecretRow},
        rows::config::ConfigRow,
        why::time_left,
    },
};

impl feature::Auth {
    /// Creates a new generation of the IO token secret, which verifies tokens but does not sign yet.
    pub(in crate::state::apply) fn rotate_secret(&mut self, rotate: &proto::RotateSecret) -> Effect {
        if let Some(next) = self.next_key() {
            let what =
                format!("generation {next} has not reached every active server yet (see `pflex cluster status`)");
            return Err(rotation_in_progress(what));
        }
        if let Some((old, until)) = self.retiring_key() {
            let what = format!(
                "IO tokens signed by generation {old} are valid for another {}",
                time_left(self.log_time(), until)
            );
            return Err(rotation_in_progress(what));
        }
        let secret = secret(&rotate.secret)?;
        let newest = self.secrets.values().next_back().map_or(0, |row| row.key.get());
        let key = newest.checked_add(1).map(KeyId);
        let key = key.ok_or_else(|| {
            CommandRejection::new(
                ErrorCode::Limit,
                "secret",
                "cannot rotate the IO token secret: all key ids are used up",
            )
        })?;
        self.put(SecretRow { key, secret, last_expiry: None });
        done(key.get())
    }

    pub(in crate::state::apply) fn rotate_secret_event(&self) -> AuditEvent {
        let key = self.next_key().unwrap_or_default();
        let what = format!(
            "generation {key} of the IO token secret was created; it signs IO tokens once every active server has it"
        );
        AuditEvent::new("cluster.rotate-secret", "secret", what)
    }

    pub(in crate::state::apply) fn add_secret(&mut self, key: KeyId, secret: Secret) {
        self.put(SecretRow { key, secret, last_expiry: None });
    }

    /// Switches IO token signing to the secret's new generation, which every live SDS has. The old generation expires
    /// with its last token.
    pub(in crate::state::apply) fn sign_with_secret(
        &mut self,
        context: Context,
        sign: &proto::SignWithSecret,
    ) -> Effect {
        let key = KeyId(sign.key_id);
        let Some(cluster) = self.cluster().filter(|_| self.next_key() == Some(key)).cloned() else {
            return Err(CommandRejection::new(
                ErrorCode::Stale,
                format!("secret {key}"),
                "it is not the pending generation of the IO token secret",
            ));
        };
        let last_expiry = Some(LogTime(context.log_time.get() + TOKEN_LIFETIME_MS));
        self.update::<SecretRow>(cluster.newest_key, |old| old.last_expiry = last_expiry);
        self.put(ConfigRow::Cluster(Cluster { newest_key: key, ..cluster }));
        done(key.get())
    }

    pub(in crate::state::apply) fn sign_with_secret_event(sign: &proto::SignWithSecret) -> AuditEvent {
        AuditEvent::new(
            "cluster.rotate-secret",
            "secret",
            format!("generation {} of the IO token secret now signs new IO tokens", sign.key_id),
        )
    }

    /// Drops a generation of the IO token secret once all tokens that it signed have expired in log time.
    pub(in crate::state::apply) fn drop_secret(&mut self, context: Context, drop: &proto::DropSecret) -> Effect {
        let key = KeyId(drop.key_id);
        let object = format!("secret {key}");
        match self.retiring_key() {
            Some((old, until)) if old == key && until < context.log_time => {
                self.remove::<SecretRow>(key);
                done(key.get())
            }
            Some((old, until)) if old == key => {
                let what = format!(
                    "it cannot be dropped yet: IO tokens that it signed are valid for another {}",
                    time_left(context.log_time, until)
                );
                Err(CommandRejection::new(ErrorCode::Precondition, object, what))
            }
            Some(_) | None => Err(CommandRejection::new(
                ErrorCode::Stale,
                object,
                "it is not the retired generation of the IO token secret",
            )),
        }
    }

    pub(in crate::state::apply) fn drop_secret_event(drop: &proto::DropSecret) -> AuditEvent {
        let what = format!(
            "generation {} of the IO token secret was dropped; the last IO token that it signed has expired",
            drop.key_id
        );
        AuditEvent::new("cluster.rotate-secret", "secret", what)
    }
}

pub(crate) fn secret(bytes: &[u8]) -> Result<Secret, CommandRejection> {
    let secret = bytes.try_into().map_err(|_| validate::invalid("secret", "the IO token secret must have 32 bytes"))?;
    Ok(Secret(secret))
}

fn rotation_in_progress(what: String) -> CommandRejection {
    CommandRejection::new(
        ErrorCode::Precondition,
        "secret",
        format!("a rotation of the IO token secret is in progress: {what}"),
    )
}
