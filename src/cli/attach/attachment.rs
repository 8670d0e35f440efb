//! `pflex volume attach`: maps the volume to this host's client if need be, and has the service create its device.
//!
//! Two hosts that attach at the same moment cannot both succeed: each checks the others again once its own device is
//! visible to them, so at least one sees the other and detaches. An exclusive mapping would not suffice, because the
//! second host may find that mapping still idle.

use std::time::{Duration, Instant};

use pflex_admin::{Admin, mdm_read};
use pflex_proto::{
    id_in_place_of_name::{by_id, id_of},
    pb::{
        Access, AttachDriver, AttachRequest, Attachment, AttachmentState, DetachRequest, EntityKind,
        MapVolumeIfRequest, Mapping, Sdc, Volume,
    },
};

use super::{
    AttachArgs, conflict,
    detach::{unmap, warn_still_mapped},
    host_client::{self, HostClient, RunningClient},
    notes, output_record, take_over,
};
use crate::{
    base::{
        error::{Exit, Failure},
        signals::Signals,
    },
    cli::{env::CommandEnv, volume::warnings::warn_shared},
    connection::{
        lists::{expect_one, list_named},
        session::{Freshness, Session},
    },
    host::attach_service::AttachService,
    output::{self, Document, Format},
};

const FRESH: Freshness = Freshness::Linearizable;
/// Delay between attempts while the client has not yet learned of a change of its mapping.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long udev may keep a new device open.
const UDEV_PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often mapping is tried while other commands change the volume's mappings.
pub(super) const MAX_MAP_ATTEMPTS: u32 = 3;

pub(in crate::cli) async fn attach(args: AttachArgs, env: &CommandEnv) -> Result<(), Failure> {
    let what = format!("attach volume {}", args.volume);
    let service = super::service(env, &what)?;
    let command = Attach { args: &args, env, what: &what, service: &service };
    let (attachment, is_new) = command.run().await?;
    notes::print(&args, &attachment, is_new);
    if args.persistent {
        notes::enable_at_boot(&service, &attachment);
    }
    match env.format(Format::Table) {
        Format::Table => output::write_out(&format!("{}\n", attachment.path)),
        Format::Wide | Format::Json | Format::Yaml | Format::Csv | Format::Name => {
            env.print(&Document::One(output_record::record(&attachment)))
        }
    }
}

/// One run of the command.
pub(super) struct Attach<'a> {
    args: &'a AttachArgs,
    pub(super) env: &'a CommandEnv,
    pub(super) what: &'a str,
    pub(super) service: &'a AttachService,
}

/// The volume and this host's client, as the MDMs know them.
pub(super) struct Target {
    pub(super) session: Session,
    pub(super) volume: Volume,
    pub(super) sdc: Sdc,
    pub(super) client: HostClient,
    /// Whether the volume was attached through this client when the command began.
    pub(super) was_attached: bool,
}

impl Target {
    pub(super) fn own_mapping(&self) -> Option<&Mapping> {
        self.volume.mappings.iter().find(|mapping| mapping.sdc_id == self.sdc.id)
    }
}

impl Attach<'_> {
    /// Returns the attachment, and whether it is new.
    async fn run(&self) -> Result<(Attachment, bool), Failure> {
        let Self { args, env, what, service } = *self;
        let clients = host_client::find(env, what, args.client_dir.as_deref())?;
        let (failed, live): (Vec<_>, Vec<_>) =
            service.list(what).await?.into_iter().partition(|it| it.state() == AttachmentState::Failed);
        // A repeated attach needs only the service, so that it works while the client and the cluster are down.
        let is_named = |it: &&Attachment| it.volume == args.volume || Some(it.volume_id) == id_of(&args.volume);
        if !args.take_over
            && let Some(existing) = live.iter().find(is_named)
            && args.sdc.as_ref().is_none_or(|sdc| *sdc == existing.client)
            && let Some(client) = clients.iter().find(|it| it.name.as_ref().is_none_or(|name| *name == existing.client))
            && !self.is_revoked(client, existing).await
        {
            return Ok((self.repeat(client, existing).await?, false));
        }
        let wanted = (args.volume.as_str(), args.sdc.as_deref());
        let running = host_client::choose_running(what, &clients, wanted, super::timeout(env)).await?;
        let volume_id = running.volume.as_ref().map(|volume| volume.volume_id);
        let is_same = |it: &&Attachment| Some(it.volume_id) == volume_id && it.client == running.name;
        // The volume may have been renamed since it was attached.
        if let Some(existing) = live.iter().find(is_same)
            && !self.is_revoked(&running.client, existing).await
        {
            // Also before a take-over, which must not revoke anything if the options differ.
            match self.repeat(&running.client, existing).await {
                Ok(attachment) if !args.take_over => return Ok((attachment, false)),
                Ok(_) => {}
                // Another take-over has just revoked the mapping, so the attachment is replaced like any revoked one.
                Err(failure) if args.take_over && failure.exit() == Exit::NotFound => {}
                Err(failure) => return Err(failure),
            }
        }
        let owns_mapping = failed.iter().filter(is_named).find(is_same).is_some_and(|replaced| replaced.owns_mapping);
        let request = AttachRequest { owns_mapping, ..self.request(&running.client) };
        let is_mdm_optional = running.may_be_mapped && !args.take_over && !live.iter().any(|it| is_same(&it));
        match self.find_target(&running, &live, is_mdm_optional).await {
            Ok(target) => {
                if args.take_over {
                    take_over::check_path_is_free(what, &live, &target.volume, &running.name)?;
                    take_over::check_driver(what, request.driver())?;
                }
                self.map_and_attach(target, &running.name, request).await
            }
            Err(failure) if !matches!(failure.exit(), Exit::Unreachable | Exit::TimedOut | Exit::NotAllowed) => {
                Err(failure)
            }
            Err(_) if is_mdm_optional => Ok((self.attach_without_mdm(&running, request).await?, true)),
            Err(failure) => Err(self.suggest_mapping(failure, &running.name)),
        }
    }

    fn request(&self, client: &HostClient) -> AttachRequest {
        let args = self.args;
        AttachRequest {
            volume: args.volume.clone(),
            client_dir: client.dir.to_string_lossy().into_owned(),
            driver: AttachDriver::from(args.driver).into(),
            read_only: args.read_only,
            persistent: args.persistent,
            no_activation: args.no_activation,
            io_deadline_ms: args.io_deadline.map_or(0, |deadline| deadline.as_millis().max(1) as u64),
            shared: args.shared,
            owns_mapping: false,
            replace_failed: args.take_over,
        }
    }

    /// Has the service compare the options with those of the existing attachment.
    async fn repeat(&self, client: &HostClient, existing: &Attachment) -> Result<Attachment, Failure> {
        let read_only = self.args.read_only || (existing.read_only && is_snapshot(&existing.volume));
        let request = AttachRequest { read_only, ..self.request(client) };
        self.service.attach(self.what, &request).await
    }

    /// Attaches a volume that is already mapped here. The other clients cannot be asked, so the service refuses any
    /// conflicting mapping.
    async fn attach_without_mdm(&self, running: &RunningClient, request: AttachRequest) -> Result<Attachment, Failure> {
        let read_only_mapping = running.volume.as_ref().filter(|volume| volume.read_only);
        let read_only = request.read_only || read_only_mapping.is_some_and(|volume| is_snapshot(&volume.name));
        if read_only_mapping.is_some() && !read_only {
            return Err(self.mapped_read_only(&running.name));
        }
        self.attach_once_mapped(&AttachRequest { read_only, ..request }).await
    }

    async fn find_target(
        &self,
        running: &RunningClient,
        live: &[Attachment],
        is_optional: bool,
    ) -> Result<Target, Failure> {
        let session = running.client.session(self.env, running.cluster)?;
        let first = match is_optional {
            true => host_client::for_optional_step(&session).await?,
            false => session.clone(),
        };
        let volume = self.find_volume(&first, &self.args.volume).await?;
        let sdc = running.client.find_record(&first, self.what, &running.name).await?;
        let was_attached = live.iter().any(|it| it.volume_id == volume.id && it.client == running.name);
        Ok(Target { session, volume, sdc, client: running.client.clone(), was_attached })
    }

    pub(super) async fn find_volume(&self, session: &Session, name: &str) -> Result<Volume, Failure> {
        let reply = mdm_read!(session, self.what, FRESH, Admin.list_volumes(list_named(FRESH, name)))?;
        expect_one(reply.volumes, "volume", name)
    }

    /// Maps and attaches the volume; a failure undoes both. Also returns whether the attachment is new.
    async fn map_and_attach(
        &self,
        mut target: Target,
        client: &str,
        request: AttachRequest,
    ) -> Result<(Attachment, bool), Failure> {
        let read_only = request.read_only || target.volume.frozen;
        // Signals still end the command during this long wait, which the next take-over resumes.
        let has_taken_over = self.args.take_over && self.take_over(&mut target, read_only).await?;
        let mut signals = Signals::listen()?;
        let has_mapped = if self.args.take_over { has_taken_over } else { self.map(&mut target, read_only).await? };
        let is_new = has_mapped || !target.was_attached;
        let request = AttachRequest {
            volume: by_id(target.volume.id),
            read_only,
            shared: true,
            owns_mapping: has_mapped || request.owns_mapping,
            ..request
        };
        let outcome = match signals.interrupt(self.attach_once_mapped(&request)).await {
            Ok(attachment) => self.check_again(&target, attachment, is_new).await,
            // The mapping never reached the client, or has been revoked already.
            Err(failure) if self.args.take_over => self.check_others(&target, read_only).await.and(Err(failure)),
            Err(failure) => Err(failure),
        };
        match &outcome {
            Ok(_) if !read_only => warn_shared(&target.volume),
            Err(_) if has_mapped => self.undo_mapping(&target, client).await,
            Ok(_) | Err(_) => {}
        }
        Ok((outcome?, is_new))
    }

    /// Checks for conflicts and maps the volume if need be. Returns whether it made the mapping.
    async fn map(&self, target: &mut Target, read_only: bool) -> Result<bool, Failure> {
        let mut attempts = 0;
        loop {
            let access = self.prepare_mapping(target, read_only).await?;
            let Target { session, volume, sdc: Sdc { id: sdc_id, name: client, .. }, .. } = &*target;
            let own = target.own_mapping();
            if !self.args.shared {
                conflict::check(session, self.what, (volume, *sdc_id), read_only).await?;
            }
            // Mapping again makes a temporary mapping permanent. Otherwise it would end with the export that holds it.
            if own.is_some() && !self.is_temporary(target).await {
                return Ok(false);
            }
            let request = MapVolumeIfRequest {
                volume: by_id(volume.id),
                sdc: by_id(*sdc_id),
                access: own.map_or(access.into(), |own| own.access),
                exclusive: volume.mappings.is_empty() && !self.args.shared,
                exists: Some(own.is_some()),
                ..Default::default()
            };
            let failure = match session.change(self.what, Admin::map_volume_if, request).await {
                Ok(reply) => {
                    target.volume = reply.volume.unwrap_or_else(|| volume.clone());
                    return Ok(true);
                }
                Err(failure) => failure,
            };
            attempts += 1;
            if failure.exit() != Exit::Conflict || attempts == MAX_MAP_ATTEMPTS {
                return Err(self.suggest_mapping(failure, client));
            }
            // Another command may have mapped the volume since it was read.
            target.volume = self.find_volume(session, &by_id(volume.id)).await?;
        }
    }

    /// Returns the access of a new mapping, once this host is ready for one.
    pub(super) async fn prepare_mapping(&self, target: &mut Target, read_only: bool) -> Result<Access, Failure> {
        self.await_revocation_here(target).await?;
        if !read_only && target.own_mapping().is_some_and(|own| own.access() == Access::ReadOnly) {
            return Err(self.mapped_read_only(&target.sdc.name));
        }
        Ok(if read_only { Access::ReadOnly } else { Access::ReadWrite })
    }

    pub(super) async fn is_temporary(&self, Target { session, volume, sdc, .. }: &Target) -> bool {
        let Ok(admin) = session.leader().await else { return false };
        admin
            .attributes(EntityKind::Volume, volume.id)
            .await
            .is_ok_and(|it| it.temporary_mappings.contains_key(&sdc.id))
    }

    /// Attaches the volume, retrying until the client has learned of the mapping that the MDMs have committed.
    async fn attach_once_mapped(&self, request: &AttachRequest) -> Result<Attachment, Failure> {
        let deadline = Instant::now() + super::timeout(self.env);
        loop {
            match self.service.attach(self.what, request).await {
                Err(failure) if matches!(failure.exit(), Exit::NotFound | Exit::Unreachable) => {
                    if Instant::now() >= deadline {
                        return Err(failure);
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn check_others(&self, target: &Target, read_only: bool) -> Result<(), Failure> {
        let volume = self.find_volume(&target.session, &by_id(target.volume.id)).await?;
        match self.args.take_over {
            true => take_over::check(self.what, &volume, target.sdc.id),
            false => conflict::check(&target.session, self.what, (&volume, target.sdc.id), read_only).await,
        }
    }

    /// Fails if another host has attached the volume meanwhile, and then removes a new attachment.
    async fn check_again(&self, target: &Target, attachment: Attachment, is_new: bool) -> Result<Attachment, Failure> {
        if self.args.shared {
            return Ok(attachment);
        }
        let Err(failure) = self.check_others(target, attachment.read_only).await else { return Ok(attachment) };
        if !is_new {
            return Err(failure);
        }
        // Never forced: a concurrent command on this host may have returned the same device to its user.
        let request = DetachRequest { volume: attachment.volume.clone(), ..Default::default() };
        let what = format!("detach {} again", attachment.path);
        let deadline = Instant::now() + UDEV_PROBE_TIMEOUT;
        while let Err(refusal) = self.service.detach(&what, &request).await {
            if Instant::now() >= deadline {
                eprintln!("warning: {refusal}");
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Err(failure)
    }

    /// Removes the mapping that this command made, unless a concurrent command has attached the volume through it.
    async fn undo_mapping(&self, target: &Target, client: &str) {
        let uses_mapping = |it: &Attachment| {
            it.volume == target.volume.name && it.client == client && it.state() != AttachmentState::Failed
        };
        if !self.service.list(self.what).await.is_ok_and(|all| all.iter().any(uses_mapping))
            && let Err(failure) = unmap(&target.session, target.volume.id, target.sdc.id).await
        {
            warn_still_mapped(&target.volume.name, &target.sdc.name, &failure);
        }
    }

    fn mapped_read_only(&self, client: &str) -> Failure {
        Failure::new(Exit::Conflict, format!("{}: it is mapped read-only to client {client}", self.what))
            .remedy(format!("give --read-only, or run `pflex volume map {} {client} --access rw`", self.args.volume))
    }

    /// Root often has no login, while the user who ran `sudo` has one.
    fn suggest_mapping(&self, failure: Failure, client: &str) -> Failure {
        let remedy = format!("or have an operator run `pflex volume map {} {client}` first", self.args.volume);
        let is_refused = failure.exit() == Exit::NotAllowed && !self.args.take_over;
        failure.add_remedy(is_refused.then_some(remedy))
    }
}

/// Without the MDMs, only its name shows that a volume is a snapshot, which needs no `--read-only`.
fn is_snapshot(name: &str) -> bool {
    name.contains('@')
}
