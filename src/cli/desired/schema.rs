//! The objects and keys of a cluster file. The parser, the export, the planner and the JSON schema follow this table.

use pflex_admin::pool::Scheme;
use pflex_common::net::Endpoint;
use pflex_mdm_core::state::limits::MAX_COPIES;

use super::value::{Type, Value};
use crate::cli::backup::parse_url;

/// The `version` of the files that this release writes and reads.
pub(super) const VERSION: u64 = 1;

pflex_proto::spelled! {
    /// A kind of object, in the order of an export.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub(super) enum Kind {
        Setting = "setting",
        Pool = "pool",
        Project = "project",
        User = "user",
        Client = "client",
        Target = "backup_target",
        Schedule = "schedule",
        Backup = "backup_schedule",
        Volume = "volume",
        Mapping = "mapping",
        Webhook = "webhook",
        Email = "email",
    }
}

pflex_proto::spelled! {
    /// A key of an object.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub(super) enum Field {
        Value = "value",
        Domain = "domain",
        Copies = "copies",
        Erasure = "erasure",
        Compression = "compression",
        MinInSync = "min_in_sync",
        Pgs = "pgs",
        WritePolicy = "write_policy",
        Filling = "filling_percent",
        NearlyFull = "nearly_full_percent",
        Quota = "quota",
        MaxSnapshots = "max_snapshots",
        Pools = "pools",
        Role = "role",
        Disabled = "disabled",
        Url = "url",
        Endpoint = "endpoint",
        Region = "region",
        VirtualHosted = "virtual_hosted",
        CaPem = "ca_pem",
        Proxy = "proxy",
        LockDays = "lock_days",
        Workers = "workers",
        MetadataEvery = "metadata_every",
        MetadataKeep = "metadata_keep",
        VerifyEvery = "verify_every",
        Every = "every",
        Keep = "keep",
        At = "at",
        On = "on",
        TimeZone = "timezone",
        Paused = "paused",
        Secure = "secure",
        KeepLast = "keep_last",
        KeepDaily = "keep_daily",
        KeepWeekly = "keep_weekly",
        KeepMonthly = "keep_monthly",
        Size = "size",
        Pool = "pool",
        TokenMode = "token_mode",
        AccessLimit = "access_limit",
        Schedule = "schedule",
        Project = "project",
        Access = "access",
        Iops = "iops",
        Bandwidth = "bandwidth",
        Format = "format",
        Server = "server",
        Encryption = "encryption",
        From = "from",
        To = "to",
        User = "user",
        EhloName = "ehlo_name",
        Password = "password",
        Credentials = "credentials",
        KeyFile = "key_file",
        Labels = "labels",
    }
}

/// An operation on one object. The operation of a key is the one that changes it; `Create` means that none does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Op {
    Create,
    Delete,
    /// The main change request of the object's kind.
    Configure,
    /// Sends the secrets again. They cannot be read back, so they are never compared.
    Secrets,
    Copies,
    MinInSync,
    Compression,
    Pgs,
    Thresholds,
    /// Pauses or secures a schedule, or disables a user.
    State,
    Resize,
    Limits,
    AccessLimit,
    Schedule,
    Project,
    Labels,
}

impl Op {
    /// Whether the request that creates an object also takes the keys of this operation.
    pub(super) const fn is_part_of_creation(self) -> bool {
        use Op::*;
        match self {
            Create | Configure | Secrets | Copies | MinInSync | Compression | Pgs | Resize => true,
            Delete | Thresholds | State | Limits | AccessLimit | Schedule | Project | Labels => false,
        }
    }
}

/// What it means if a file omits a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Omitted {
    Required,
    /// Nothing, 0 or false.
    Zero,
    Word(&'static str),
    Count(u64),
    /// The value depends on the cluster or on other objects.
    Derived,
}

/// The definition of a key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spec {
    pub(super) field: Field,
    pub(super) of: Type,
    pub(super) omitted: Omitted,
    pub(super) op: Op,
    pub(super) about: &'static str,
}

impl Spec {
    pub(super) fn default(&self) -> Option<Value> {
        match self.omitted {
            Omitted::Required | Omitted::Derived => None,
            Omitted::Zero => Some(self.of.zero()),
            Omitted::Word(word) => Some(word.into()),
            Omitted::Count(count) => Some(count.into()),
        }
    }
}

/// Where the objects of a kind are in a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Place {
    /// The keys of `[settings]`.
    Settings,
    /// `[KIND.NAME]`.
    Top,
    /// `[PARENT.NAME.TABLE.OTHER]`, which links two objects.
    Link { parent: Kind, table: &'static str, other: Kind },
    /// `[alerts.KIND]`.
    Alerts,
}

impl Kind {
    pub(super) const fn place(self) -> Place {
        match self {
            Self::Setting => Place::Settings,
            Self::Pool | Self::Project | Self::User | Self::Client | Self::Target | Self::Schedule | Self::Volume => {
                Place::Top
            }
            Self::Backup => Place::Link { parent: Self::Schedule, table: "backup", other: Self::Target },
            Self::Mapping => Place::Link { parent: Self::Volume, table: "mapping", other: Self::Client },
            Self::Webhook | Self::Email => Place::Alerts,
        }
    }

    /// Returns the kind that is nested in objects of this kind, and the name of its table.
    pub(super) fn link(self) -> Option<(Self, &'static str)> {
        Self::ALL.into_iter().find_map(|kind| match kind.place() {
            Place::Link { parent, table, .. } if parent == self => Some((kind, table)),
            _ => None,
        })
    }

    /// Whether a project's credential may manage objects of this kind.
    pub(super) const fn is_open_to_projects(self) -> bool {
        matches!(self, Self::Client | Self::Schedule | Self::Volume | Self::Mapping)
    }

    pub(super) fn spec(self, field: Field) -> Option<&'static Spec> {
        self.specs().iter().find(|spec| spec.field == field)
    }
}

macro_rules! keys {
    ($($kind:ident { $($field:ident: $of:expr, $omitted:expr, $op:ident, $about:literal;)* })*) => {
        impl Kind {
            pub(super) const fn specs(self) -> &'static [Spec] {
                use Omitted::*;
                use Type::*;
                match self {$(
                    Self::$kind => const {
                        &[$(Spec { field: Field::$field, of: $of, omitted: $omitted, op: Op::$op, about: $about }),*]
                    },
                )*}
            }
        }
    };
}

const COUNT: Type = Type::Number(0, u32::MAX as u64);
const IOPS: Type = Type::Number(0, i64::MAX as u64);
const REPLICAS: Type = Type::Number(1, MAX_COPIES as u64);
const RIGHTS: Type = Type::Choice(&["rw", "ro"]);

keys! {
    Setting {
        Value: IOPS, Required, Configure, "A number in the unit of the key's suffix, or a value with its unit.";
    }
    Pool {
        Domain: Text, Derived, Create, "The protection domain. Default: the only one.";
        Copies: REPLICAS, Derived, Copies, "The number of copies. Default: unchanged, or 2.";
        Erasure: Parsed(scheme), Zero, Create, "Data and parity shards in place of copies, like 4+2.";
        Compression: Choice(&["none", "lz4", "zstd"]), Word("none"), Compression, "For an erasure-coded pool.";
        MinInSync: REPLICAS, Derived, MinInSync, "Writes wait while fewer replicas are in sync. Default: unchanged.";
        Pgs: COUNT, Derived, Pgs, "A fixed number of placement groups; 0 for automatic. Default: unchanged, or 0.";
        WritePolicy: Choice(&["sync", "writeback"]), Word("sync"), Create, "When a write is acknowledged.";
        Filling: Number(0, 100), Zero, Thresholds, "In place of the setting pool.filling_percent.";
        NearlyFull: Number(0, 100), Zero, Thresholds, "In place of the setting pool.nearly_full_percent.";
        Labels: Labels, Zero, Labels, "Labels, by key.";
    }
    Project {
        Quota: Size, Zero, Configure, "The most that the sizes of its writable volumes may add up to.";
        MaxSnapshots: COUNT, Zero, Configure, "The most snapshots that it may have.";
        Pools: Names(Kind::Pool), Zero, Configure, "The only pools that it may use.";
        Iops: IOPS, Zero, Configure, "Maximum IOPS of each mapping, unless that or its volume has a limit.";
        Bandwidth: Rate, Zero, Configure, "Likewise the maximum bytes per second.";
    }
    User {
        Role: Choice(&["monitor", "operator", "admin"]), Required, Configure, "The user's role.";
        Project: Name(Kind::Project), Zero, Configure, "The project that the user is confined to.";
        Disabled: Flag, Zero, State, "Whether the user's password and API keys are rejected.";
        Password: Secret, Zero, Secrets, "The password of a new user.";
    }
    Client {
        Project: Name(Kind::Project), Zero, Project, "The project that it belongs to.";
        Labels: Labels, Zero, Labels, "Labels, by key.";
    }
    Target {
        Url: Parsed(parse_url), Required, Create, "s3://BUCKET/PREFIX, or a directory that all workers have mounted.";
        Endpoint: Text, Zero, Configure, "The S3 server. Required for a bucket.";
        Region: Text, Zero, Configure, "The bucket's region. Default: us-east-1.";
        VirtualHosted: Flag, Zero, Configure, "Put the bucket into the host name, not into the path.";
        CaPem: Text, Zero, Configure, "The CA certificates of the S3 server. Default: those that the host trusts.";
        Proxy: Text, Zero, Configure, "The proxy for the S3 server, like http://proxy:3128.";
        LockDays: COUNT, Zero, Configure, "Keep every backup under S3 object lock for this long.";
        Workers: Names(Kind::Client), Derived, Configure, "The clients that run its jobs. Default: the only client.";
        Bandwidth: Rate, Zero, Configure, "Maximum bytes per second of each job.";
        MetadataEvery: Minutes, Zero, Configure, "Back up the MDMs' metadata at this interval.";
        MetadataKeep: Number(1, u32::MAX as u64), Count(7), Configure, "The number of metadata backups to keep.";
        VerifyEvery: Minutes, Zero, Configure, "Verify the newest backup of each volume at this interval.";
        Credentials: Secret, Zero, Secrets, "The bucket's access key, as in an AWS credentials file.";
        KeyFile: KeyFile, Zero, Create, "Encrypt the backups with the first key in this file.";
    }
    Schedule {
        Every: Minutes, Required, Configure, "The interval, like 15min, 1h or 1d.";
        Keep: Counts, Required, Configure, "Snapshots to keep per retention level, like [24, 7].";
        At: Text, Zero, Configure, "The time of day, as HH:MM.";
        On: Text, Zero, Configure, "Only on these weekdays, like mon-fri.";
        TimeZone: Text, Zero, Configure, "The time zone of `at` and `on`. Default: UTC.";
        Paused: Flag, Zero, State, "It neither takes nor deletes snapshots.";
        Secure: Flag, Zero, State, "Its snapshots cannot be deleted before they expire. This cannot be undone.";
        Project: Name(Kind::Project), Zero, Project, "The project that it belongs to.";
        Labels: Labels, Zero, Labels, "Labels, by key.";
    }
    Backup {
        Every: Minutes, Zero, Configure, "The interval. Default: every run of the snapshot schedule.";
        KeepLast: COUNT, Zero, Configure, "Keep this many of the newest backups.";
        KeepDaily: COUNT, Zero, Configure, "Keep the newest backup of each of this many days.";
        KeepWeekly: COUNT, Zero, Configure, "Keep the newest backup of each of this many weeks.";
        KeepMonthly: COUNT, Zero, Configure, "Keep the newest backup of each of this many months.";
    }
    Volume {
        Size: VolumeSize, Required, Resize, "The size, like 10GiB; rounded up to a multiple of 4KiB.";
        Pool: Name(Kind::Pool), Word("default"), Create, "The pool that stores it.";
        TokenMode: Choice(&["lease", "per-io"]), Word("lease"), Create, "How IO is authorised.";
        KeyFile: KeyFile, Zero, Create, "Encrypt the volume with the first key in this file.";
        Project: Name(Kind::Project), Zero, Project, "The project that it belongs to.";
        Schedule: Name(Kind::Schedule), Zero, Schedule, "Its snapshot schedule.";
        AccessLimit: RIGHTS, Word("rw"), AccessLimit, "The highest access mode that a mapping may have.";
        Iops: IOPS, Zero, Limits, "Maximum IOPS of each mapping.";
        Bandwidth: Rate, Zero, Limits, "Maximum bytes per second of each mapping.";
        Labels: Labels, Zero, Labels, "Labels, by key.";
    }
    Mapping {
        Access: RIGHTS, Word("rw"), Configure, "The access mode.";
        Iops: IOPS, Derived, Configure, "Maximum IOPS; 0 for no limit. Default: the volume's, or else the project's.";
        Bandwidth: Rate, Derived, Configure, "Likewise the maximum bytes per second.";
    }
    Webhook {
        Url: Secret, Required, Secrets, "The URL to which alerts are posted.";
        Format: Choice(&["", "slack", "google-chat", "discord", "json"]), Zero, Configure, "Default: by the URL.";
    }
    Email {
        Server: Parsed(endpoint), Required, Configure, "The SMTP server, as HOST:PORT.";
        Encryption: Choice(&["starttls", "tls", "none"]), Word("starttls"), Configure, "Of the SMTP connection.";
        From: Text, Required, Configure, "The sender's address.";
        To: Texts, Required, Configure, "The recipients' addresses.";
        User: Text, Zero, Configure, "The SMTP user name.";
        Password: Secret, Zero, Secrets, "The SMTP password.";
        EhloName: Text, Zero, Configure, "The host name to send in EHLO.";
    }
}

fn scheme(text: &str) -> Result<String, String> {
    let scheme = text.parse::<Scheme>().map_err(|why| why.to_string())?;
    Ok(pflex_admin::pool::scheme_message(scheme).to_string())
}

fn endpoint(text: &str) -> Result<String, String> {
    text.parse::<Endpoint>().map(|endpoint| endpoint.to_string()).map_err(|why| why.to_string())
}
