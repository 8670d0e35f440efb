//! Commands for the cluster's certificate authorities (CAs).

use pflex_base::display::format_ms;
use pflex_proto::ids::LogTime;

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, validate},
        feature,
        limits::{CA_OVERLAP_MS, MAX_CROSS_SIGNED_BYTES, MAX_TEXT_BYTES, MAX_TRUSTED_CAS},
        model::{CaGeneration, CaKey, TrustedCa},
    },
};

impl feature::Auth {
    /// Creates the administrator, CA and default domain of a cluster that is secured from bootstrap.
    pub(in crate::state::apply) fn bootstrap_secured(
        &mut self,
        context: Context,
        founding: &proto::Founding,
    ) -> Result<(), CommandRejection> {
        let missing = || validate::invalid("cluster", "a secured bootstrap needs a certificate authority");
        let create = proto::CreateUser {
            name: founding.user.clone(),
            role: proto::Role::Admin.into(),
            password_hash: founding.password_hash.clone(),
            project: String::new(),
        };
        // Validate first: a command must not be rejected after it has changed the state.
        let authority = founding.authority.as_ref().ok_or_else(missing)?;
        self.check_next_ca(authority)?;
        self.accounts_mut().create_user(context, &create)?;
        self.create_ca(context, authority)?;
        self.topology_mut()
            .create_domain(&proto::CreateDomain { name: FIRST_DOMAIN.to_owned(), if_not_exists: false })?;
        Ok(())
    }

    /// Installs a new signing CA. Earlier CAs stay trusted, and the oldest is dropped when there are too many.
    pub(in crate::state::apply) fn create_ca(&mut self, context: Context, make: &proto::MakeAuthority) -> Effect {
        self.check_next_ca(make)?;
        self.check_oldest_ca_droppable(context)?;
        let generation = CaGeneration(make.generation);
        let certificate = make.certificate.clone();
        let created_at_ms = context.wall_time_ms;
        let before: Vec<CaGeneration> = self.authorities.values().map(|authority| authority.generation).collect();
        // Earlier CAs no longer sign, so delete their keys to limit what a copy of the state exposes.
        let keys = before.iter().filter(|old| self.authority_keys.contains(**old)).copied().collect::<Vec<_>>();
        keys.into_iter().for_each(|old| drop(self.remove::<CaKey>(old)));
        let too_many = (before.len() + 1).saturating_sub(MAX_TRUSTED_CAS);
        before.into_iter().take(too_many).for_each(|old| drop(self.remove::<TrustedCa>(old)));
        let cross_signed = make.between.clone();
        let since = context.log_time;
        self.put(TrustedCa { generation, certificate, cross_signed, created_at_ms, since });
        self.put(CaKey { generation, key: make.key.clone() });
        done(u64::from(make.generation))
    }

    /// Rejects a rotation that would drop the oldest CA while processes may still depend on its certificates.
    fn check_oldest_ca_droppable(&self, context: Context) -> Result<(), CommandRejection> {
        let Some(newest) = self.authorities.values().next_back().filter(|_| self.authorities.len() >= MAX_TRUSTED_CAS)
        else {
            return Ok(());
        };
        match overlap_left_ms(newest.since, context) {
            0 => Ok(()),
            left => {
                let what = format!(
                    "cannot rotate the CA: the maximum of {MAX_TRUSTED_CAS} CAs are trusted, and processes may \
                         still depend on the oldest; try again in {}",
                    format_ms(left.next_multiple_of(60_000))
                );
                Err(CommandRejection::new(ErrorCode::Precondition, "authority", what))
            }
        }
    }

    fn check_next_ca(&self, make: &proto::MakeAuthority) -> Result<(), CommandRejection> {
        let newest = self.authorities.values().next_back().map_or(0, |authority| authority.generation.0);
        if newest.checked_add(1) != Some(make.generation) {
            let what = format!("another CA rotation ran at the same time: the signing CA is now number {newest}");
            return Err(CommandRejection::new(ErrorCode::Stale, "authority", what));
        }
        if make.certificate.is_empty()
            || make.key.is_empty()
            || make.certificate.len().max(make.key.len()) > MAX_TEXT_BYTES
        {
            return Err(validate::invalid(
                "authority",
                format!("the CA's certificate and key must each have 1 to {MAX_TEXT_BYTES} bytes"),
            ));
        }
        if make.between.len() > MAX_CROSS_SIGNED_BYTES {
            return Err(validate::limit("authority", MAX_CROSS_SIGNED_BYTES, "bytes of cross-signed certificates"));
        }
        Ok(())
    }

    pub(in crate::state::apply) fn create_ca_event(make: &proto::MakeAuthority) -> AuditEvent {
        let what = format!("certificate authority {} now signs the certificates of all processes", make.generation);
        AuditEvent::new("cluster.authority", "cluster", what)
    }

    /// Stops trusting a CA, which invalidates the certificates it issued. The signing CA cannot be dropped.
    pub(in crate::state::apply) fn drop_ca(&mut self, context: Context, drop: &proto::DropAuthority) -> Effect {
        let generation = CaGeneration(drop.generation);
        let object = format!("authority {}", drop.generation);
        let newest = self.authorities.values().next_back().map(|newest| (newest.generation, newest.since));
        let Some((newest, since)) = newest.filter(|_| self.authorities.contains(generation)) else {
            let what = "no CA has this number; see `pflex cluster authority list`";
            return Err(CommandRejection::new(ErrorCode::NotFound, object, what));
        };
        if newest == generation {
            let what = "it is the signing CA, which must stay trusted; run `pflex cluster authority rotate` first";
            return Err(CommandRejection::new(ErrorCode::InUse, object, what));
        }
        let left = overlap_left_ms(since, context);
        if left > 0 && !drop.force {
            let what = format!(
                "some processes may not have a certificate from CA {} yet; try again in {}",
                newest.0,
                format_ms(left.next_multiple_of(60_000))
            );
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        self.remove::<TrustedCa>(generation);
        done(u64::from(generation.0))
    }

    pub(in crate::state::apply) fn drop_ca_event(drop: &proto::DropAuthority) -> AuditEvent {
        let what = format!("certificate authority {} is no longer trusted", drop.generation);
        AuditEvent::new("cluster.authority", "cluster", what)
    }
}

/// Name of the protection domain that is created at bootstrap.
const FIRST_DOMAIN: &str = "default";

/// Returns the milliseconds until every running process has a certificate from the CA created at `since`.
fn overlap_left_ms(since: LogTime, context: Context) -> u64 {
    since.get().saturating_add(CA_OVERLAP_MS).saturating_sub(context.log_time.get())
}
