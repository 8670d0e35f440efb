//! Validates raw command fields, converts them to domain values, and resolves names to objects.

use pflex_base::name::quoted;
use pflex_proto::{
    ids::{DeviceId, Incarnation, PoolId, ProcessId},
    pb::{EntityKind, ErrorCause},
};

use super::CommandRejection;
use crate::{
    command::{ErrorCode, proto},
    state::{
        State,
        limits::{MAX_NAME_BYTES, MAX_TEXT_BYTES},
        model::{Access, Addresses, Device, Domain, FaultSet, Kind, Pool, Sdc, Sds, TokenMode, Volume, WritePolicy},
    },
};

pub(super) fn invalid(object: impl Into<String>, what: impl Into<String>) -> CommandRejection {
    CommandRejection::new(ErrorCode::Invalid, object, what)
}

pub(super) fn not_found(kind: &str, name: &str) -> CommandRejection {
    CommandRejection::new(
        ErrorCode::NotFound,
        format!("{kind} {name}"),
        format!("there is no {kind} with this name; see `pflex {kind} list`"),
    )
    .because(if kind == EntityKind::Volume.label() { ErrorCause::NoSuchVolume } else { ErrorCause::Unspecified })
}

pub(super) fn exists(kind: &str, name: &str) -> CommandRejection {
    CommandRejection::new(
        ErrorCode::AlreadyExists,
        format!("{kind} {name}"),
        format!("this {kind} name is already in use; choose another"),
    )
}

pub(super) fn limit(object: impl Into<String>, limit: usize, of: &str) -> CommandRejection {
    CommandRejection::new(ErrorCode::Limit, object, format!("the limit of {limit} {of} is reached; see `pflex limits`"))
}

/// Validates an object's name: letters, digits, `.`, `_` and `-`, beginning with a letter or digit: safe in a URI, a
/// file name, a metric label and beside the `@` of a snapshot.
pub(super) fn name(kind: &str, name: &str) -> Result<String, CommandRejection> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let good = name.len() <= MAX_NAME_BYTES
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(allowed);
    if good {
        return Ok(name.to_owned());
    }
    Err(invalid(
        format!("{kind} {}", quoted(name)),
        format!("a name has 1 to {MAX_NAME_BYTES} letters, digits, `.`, `_` or `-` and begins with a letter or digit"),
    ))
}

/// Checks the length of free text that will be stored.
pub(super) fn text(object: &str, field: &str, text: &str) -> Result<String, CommandRejection> {
    if text.len() <= MAX_TEXT_BYTES {
        return Ok(text.to_owned());
    }
    Err(invalid(object, format!("its {field} has {} bytes, and the maximum is {MAX_TEXT_BYTES}", text.len())))
}

pub(super) fn process(object: &str, bytes: &[u8]) -> Result<ProcessId, CommandRejection> {
    ProcessId::from_slice(bytes).map_err(|why| invalid(object, format!("its process id is not a UUID: {why}")))
}

pub(super) fn incarnation(object: &str, raw: u64) -> Result<Incarnation, CommandRejection> {
    if raw == 0 {
        return Err(invalid(object, "incarnation 0 is invalid: the first open of a device raises it to 1"));
    }
    Ok(Incarnation(raw))
}

pub(super) fn kind(raw: i32) -> Result<Kind, CommandRejection> {
    match proto::Kind::try_from(raw) {
        Ok(proto::Kind::Mdm) => Ok(Kind::Mdm),
        Ok(proto::Kind::Sds) => Ok(Kind::Sds),
        Ok(proto::Kind::Sdc) => Ok(Kind::Sdc),
        Ok(proto::Kind::Mgmt) => Ok(Kind::Mgmt),
        Ok(proto::Kind::Unspecified) | Err(_) => Err(invalid("component", format!("unknown component type {raw}"))),
    }
}

pub(super) fn write_policy(raw: i32) -> Result<WritePolicy, CommandRejection> {
    match proto::WritePolicy::try_from(raw) {
        Ok(proto::WritePolicy::Unspecified | proto::WritePolicy::Sync) => Ok(WritePolicy::Sync),
        Ok(proto::WritePolicy::Writeback) => Ok(WritePolicy::Writeback),
        Err(_) => Err(invalid("pool", format!("unknown write policy {raw}"))),
    }
}

pub(super) fn token_mode(raw: i32) -> Result<TokenMode, CommandRejection> {
    match proto::TokenMode::try_from(raw) {
        Ok(proto::TokenMode::Unspecified | proto::TokenMode::Lease) => Ok(TokenMode::Lease),
        Ok(proto::TokenMode::PerIo) => Ok(TokenMode::PerIo),
        Err(_) => Err(invalid("volume", format!("unknown IO token mode {raw}"))),
    }
}

pub(super) fn access(raw: i32) -> Result<Access, CommandRejection> {
    match proto::Access::try_from(raw) {
        Ok(proto::Access::Unspecified | proto::Access::ReadWrite) => Ok(Access::ReadWrite),
        Ok(proto::Access::ReadOnly) => Ok(Access::ReadOnly),
        Err(_) => Err(invalid("mapping", format!("unknown access mode {raw}"))),
    }
}

pub(super) fn addresses(object: &str, raw: Option<&proto::Addresses>) -> Result<Addresses, CommandRejection> {
    let Some(raw) = raw else { return Ok(Addresses::default()) };
    let address = |field: &str, value: &str| text(object, field, value);
    Ok(Addresses {
        data: address("data address", &raw.data)?,
        control: address("control address", &raw.control)?,
        management: address("management address", &raw.management)?,
        raft: address("raft address", &raw.raft)?,
        api: address("api address", &raw.api)?,
        nbd: address("nbd address", &raw.nbd)?,
    })
}

macro_rules! named {
    ($($function:ident, $lookup:ident, $kind:literal: $row:ident;)*) => {$(
        pub(super) fn $function(&self, name: &str) -> Result<&$row, CommandRejection> {
            self.$lookup(name).ok_or_else(|| not_found($kind, name))
        }
    )*};
}

impl State {
    named! {
        named_domain, domain_by_name, "domain": Domain;
        named_pool, pool_by_name, "pool": Pool;
        named_fault_set, fault_set_by_name, "fault-set": FaultSet;
        named_sds, sds_by_name, "sds": Sds;
        named_sdc, sdc_by_name, "sdc": Sdc;
        named_volume, volume_by_name, "volume": Volume;
    }

    pub(super) fn existing_device(&self, id: DeviceId) -> Result<&Device, CommandRejection> {
        self.device(id).ok_or_else(|| unknown_id("device", format!("device {id}")))
    }

    pub(super) fn existing_pool(&self, id: PoolId) -> Result<&Pool, CommandRejection> {
        self.pool(id).ok_or_else(|| unknown_id("pool", format!("pool #{id}")))
    }

    /// Returns the named protection domain, or the only one if `name` is empty.
    pub(super) fn domain_or_only(&self, name: &str) -> Result<&Domain, CommandRejection> {
        if name.is_empty() { only("domain", self.all_domains()) } else { self.named_domain(name) }
    }

    /// Returns the named pool, or the only pool if `name` is empty.
    pub(super) fn pool_or_only(&self, name: &str) -> Result<&Pool, CommandRejection> {
        if name.is_empty() { only("pool", self.all_pools()) } else { self.named_pool(name) }
    }
}

fn unknown_id(kind: &str, object: String) -> CommandRejection {
    CommandRejection::new(ErrorCode::NotFound, object, format!("no {kind} has this id"))
}

fn only<T>(kind: &str, mut all: impl Iterator<Item = T>) -> Result<T, CommandRejection> {
    match (all.next(), all.next()) {
        (Some(one), None) => Ok(one),
        (None, _) => {
            let what = format!("none exists yet; create one with `pflex {kind} create NAME`");
            Err(CommandRejection::new(ErrorCode::Precondition, kind, what))
        }
        (Some(_), Some(_)) => Err(invalid(kind, format!("there are several; name one with --{kind}"))),
    }
}
