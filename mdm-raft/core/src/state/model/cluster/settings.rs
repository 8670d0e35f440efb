//! Cluster settings that an operator can change at runtime. Each is a number with a default and bounds.

use std::collections::BTreeMap;

/// Declares each cluster setting with its key, default, bounds and description.
macro_rules! settings {
    ($($setting:ident = $key:literal, $default:literal, $least:literal..=$most:literal, $what:literal;)*) => {
        /// A cluster setting.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Setting {
            $(#[doc = $what] $setting,)*
        }

        impl Setting {
            /// All cluster settings.
            pub const ALL: &'static [Self] = &[$(Self::$setting),*];

            /// Returns the setting's key, which ends with the unit. Keys are stored, so they must never be renamed.
            pub const fn key(self) -> &'static str {
                match self { $(Self::$setting => $key,)* }
            }

            /// Returns the cluster setting's default value.
            pub const fn default(self) -> u64 {
                match self { $(Self::$setting => $default,)* }
            }

            /// Returns the cluster setting's minimum and maximum value.
            pub const fn bounds(self) -> (u64, u64) {
                match self { $(Self::$setting => ($least, $most),)* }
            }

            /// Returns the cluster setting's description, as shown to operators.
            pub const fn what(self) -> &'static str {
                match self { $(Self::$setting => $what,)* }
            }
        }
    };
}

settings! {
    // Safety does not depend on this timeout, because a new primary waits for the old primary's read leases to expire
    // (safety rule S6). It skips that wait only with a proof of death that its own observations confirm (S8).
    LivenessSilence = "liveness.silence_ms", 3_000, 1_000..=60_000,
        "a server is down after this long without a heartbeat; a new leader waits as long before it decides";
    LivenessRefused = "liveness.refused_ms", 100, 50..=10_000,
        "a server is down once its heartbeat stream is closed and its port has refused connections for this long";
    ProofOfDeath = "liveness.proof_of_death", 1, 0..=1,
        "1: refused connections prove that a server is down; 0: only timeouts count (for rejecting firewalls)";
    DeviceStall = "liveness.device_stall_ms", 5_000, 1_000..=120_000,
        "a device is down when its pending IO makes no progress for this long";
    HealthStale = "health.stale_ms", 30_000, 10_000..=600_000,
        "a component is stale after this long without a health report; a map or request this late counts as stuck";
    HealthDown = "health.down_ms", 60_000, 20_000..=3_600_000,
        "a component is down after this long without a health report";
    MdmReplaceAfter = "mdm.replace_after_ms", 30_000, 0..=86_400_000,
        "a spare MDM gets a vote when a voter has been down, slow, cut off or missing for this long; 0: never";
    TurnLimit = "maintenance.limit_s", 3_600, 10..=2_592_000,
        "a node or server that is in maintenance for longer than this raises a warning";
    GraceLength = "grace.length_s", 0, 0..=604_800,
        "without a quorum, IO continues for this long after its tokens expire; new clusters begin with 4 hours";
    ClockTolerance = "clock.tolerance_ms", 2_000, 0..=3_600_000,
        "warn if a component's wall clock differs from most others by more than this; 0: never warn";
    HealthSample = "health.sample_ms", 60_000, 0..=3_600_000,
        "interval between samples of health and cluster metrics (at least 10 s); 0: no samples";
    ReadmissionMost = "readmission.most_ms", 300_000, 0..=3_600_000,
        "maximum readmission delay for a server or device that keeps failing; 0: no delay";
    PoolFilling = "pool.filling_percent", 80, 1..=100,
        "a pool is reported as filling up when its fullest device reaches this level; health stays ok";
    PoolNearlyFull = "pool.nearly_full_percent", 90, 1..=100,
        "a pool is nearly full, and the cluster degraded, when its fullest device reaches this level";
    RebuildDelay = "rebuild.delay_ms", 600_000, 0..=604_800_000,
        "replicas on a device that has been down for this long are rebuilt on other devices";
    ScrubInterval = "scrub.interval_s", 604_800, 0..=31_536_000,
        "interval between scrubs, which read and compare all replicas of a pool; 0: only on request";
    ScrubRate = "scrub.rate_mib_s", 8, 0..=10_000,
        "scrub read rate of each device; 0: no limit";
    LeadReturn = "lead.return_ms", 5_000, 0..=86_400_000,
        "time in service before a device receives primaries and replicas; added again for each recent failure";
    SdcApproval = "sdc.approval", 0, 0..=1,
        "0: a new client may use its mapped volumes at once (open); 1: only after `pflex sdc approve` (approved)";
    PasswordLength = "password.min_length", 8, 6..=128,
        "a new password has at least this many characters; existing ones stay valid";
    RebalanceAuto = "rebalance.auto", 1, 0..=1,
        "1: replicas move automatically to devices below their share, such as new ones; 0: only on request";
    FlattenAuto = "flatten.auto", 1, 0..=1,
        "1: clones are flattened in the background before their tree reaches a limit; 0: only on request";
    MovesPerDevice = "rebalance.groups_per_device", 4, 1..=1_024,
        "maximum number of concurrent replica moves from or to one device";
    SlowDiskRecovery = "slow_disk.recovery_ms", 600_000, 30_000..=86_400_000,
        "a slow disk gets its primaries back after this long at normal latency; longer if idle or slow before";
    SlowDiskDrain = "slow_disk.drain", 0, 0..=1,
        "1: a disk that stays slow is drained, one at a time and if its data fits; 0: only its primaries move";
}

/// The cluster settings that differ from their defaults.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Settings(BTreeMap<&'static str, u64>);

impl Setting {
    /// Looks up a cluster setting by its key.
    pub fn from_key(key: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|setting| setting.key() == key)
    }
}

impl Settings {
    /// Returns a cluster setting's effective value: the operator's override, or else the default.
    pub fn get(&self, setting: Setting) -> u64 {
        self.0.get(setting.key()).copied().unwrap_or_else(|| setting.default())
    }

    /// Sets a value. The default is not stored, so a later release's default applies unless the operator overrode it.
    pub fn set(&mut self, setting: Setting, value: u64) {
        if value == setting.default() {
            self.0.remove(setting.key());
        } else {
            self.0.insert(setting.key(), value);
        }
    }

    /// Returns the cluster settings that an operator overrode, as key and value.
    pub fn overrides(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.0.iter().map(|(key, value)| (*key, *value))
    }
}
