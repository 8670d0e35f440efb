//! Finds the memory limits of this process's cgroup and its ancestors, under cgroup v2 or v1. Anything that cannot be
//! read counts as no limit.

use std::path::{Path, PathBuf};

/// cgroup v1 shows "no limit" as a number just below 2^63.
const UNLIMITED_FROM: u64 = 1 << 62;

/// The memory limits that the kernel enforces on this process, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct CgroupLimits {
    /// The limit of the process's own cgroup: its container or systemd unit.
    pub(super) own: Option<u64>,
    /// The lowest limit of that cgroup and its visible ancestors.
    pub(super) tightest: Option<u64>,
}

/// Returns the limits, given a function that returns the content of a file.
pub(super) fn read(file: impl Fn(&Path) -> Option<String>) -> CgroupLimits {
    let text = |path: &str| file(Path::new(path)).unwrap_or_default();
    let Some(Cgroup { mount, path, limit_files }) = locate(&text("/proc/self/cgroup"), &text("/proc/self/mountinfo"))
    else {
        return CgroupLimits::default();
    };
    let limit_of = |cgroup: &Path| {
        let limits = limit_files.iter().filter_map(|name| file(&mount.join(cgroup).join(name))?.trim().parse().ok());
        limits.filter(|bytes: &u64| *bytes < UNLIMITED_FROM).min()
    };
    CgroupLimits { own: limit_of(&path), tightest: path.ancestors().filter_map(limit_of).min() }
}

/// The process's cgroup in the hierarchy that has the memory controller.
struct Cgroup {
    mount: PathBuf,
    /// Relative to `mount`.
    path: PathBuf,
    limit_files: &'static [&'static str],
}

fn locate(cgroups: &str, mounts: &str) -> Option<Cgroup> {
    let has_memory = |list: &str| list.split(',').any(|name| name == "memory");
    // A line is `ID:CONTROLLERS:PATH`. That of v2 names no controllers, and applies unless v1 controls memory.
    let mut entries = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let v1 = entries.clone().find(|(controllers, _)| has_memory(controllers));
    let (_, path) = v1.or_else(|| entries.find(|(controllers, _)| controllers.is_empty()))?;
    // Above `memory.high` the kernel throttles a process so hard that it is a limit too.
    let limit_files: &[&str] = if v1.is_some() { &["memory.limit_in_bytes"] } else { &["memory.max", "memory.high"] };
    // A line is `ID PARENT DEVICE ROOT MOUNT_POINT ... - TYPE SOURCE OPTIONS`. A container's mount may have the
    // container's own cgroup as its root.
    mounts.lines().find_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut mount = mount.split(' ');
        let mut file_system = file_system.split(' ');
        let root = mount.nth(3)?;
        let mount = mount.next()?;
        let kind = file_system.next()?;
        let options = file_system.nth(1)?;
        let is_wanted = if v1.is_some() { kind == "cgroup" && has_memory(options) } else { kind == "cgroup2" };
        let path = Path::new(path).strip_prefix(root).ok().filter(|_| is_wanted)?;
        Some(Cgroup { mount: mount.into(), path: path.into(), limit_files })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str =
        "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 22 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

    fn limits(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> (Option<u64>, Option<u64>) {
        let files = [&[("/proc/self/cgroup", cgroups), ("/proc/self/mountinfo", mounts)], files].concat();
        let content = |path: &Path| files.iter().find(|(name, _)| Path::new(name) == path);
        let found = read(|path| content(path).map(|(_, text)| format!("{text}\n")));
        (found.own, found.tightest)
    }

    #[test]
    fn v2_limits_of_the_cgroup_and_its_ancestors_are_found() {
        let unit = |files: &[(&str, &str)]| limits("0::/a.slice/b.service", V2, files);
        let max = "/cg/a.slice/b.service/memory.max";
        let high = "/cg/a.slice/b.service/memory.high";
        assert_eq!(unit(&[(max, "max"), (high, "max")]), (None, None));
        assert_eq!(unit(&[(max, "900"), (high, "700")]), (Some(700), Some(700)));
        assert_eq!(unit(&[(max, "900"), ("/cg/a.slice/memory.max", "500")]), (Some(900), Some(500)));
        assert_eq!(unit(&[("/cg/a.slice/memory.max", "500"), ("/cg/other/memory.max", "1")]), (None, Some(500)));
        assert_eq!(limits("0::/", V2, &[("/cg/memory.max", "300")]), (Some(300), Some(300)), "a cgroup namespace");
    }

    #[test]
    fn v1_is_used_if_it_has_the_memory_controller() {
        let cgroups = "5:cpu,cpuacct:/x\n4:memory:/docker/c1\n0::/x";
        let mounts = |root| {
            format!(
                "{V2}31 22 0:27 / /cpu rw - cgroup cgroup rw,cpu\n32 22 0:28 {root} /m rw - cgroup cgroup rw,memory"
            )
        };
        let files = [("/m/memory.limit_in_bytes", "9223372036854771712"), ("/m/docker/memory.limit_in_bytes", "800")];
        assert_eq!(limits(cgroups, &mounts("/"), &files), (None, Some(800)));
        assert_eq!(limits(cgroups, &mounts("/"), &files[..1]), (None, None));
        let container = [("/m/memory.limit_in_bytes", "600")];
        assert_eq!(limits(cgroups, &mounts("/docker/c1"), &container), (Some(600), Some(600)));
    }

    #[test]
    fn unreadable_files_mean_no_limit() {
        assert_eq!(read(|_| None), CgroupLimits::default());
        assert_eq!(read(|_| Some("a - b:\n::".to_owned())), CgroupLimits::default());
    }
}
