//! Lets the holders of an attach service in a container outlive that container.
//!
//! A container runtime kills every process in the container's cgroups. If `PFLEX_ATTACH_HOST_CGROUPS` names a mount of
//! the host's `/sys/fs/cgroup`, each holder is moved out of them. The container must share the host's pid namespace.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::process::Pid;

/// The holders' cgroup in the unified hierarchy, whose root may refuse processes.
const GROUP: &str = "pflex-attach";

/// Moves a process out of the container's cgroups, if the environment asks for it.
pub(super) fn leave_container_cgroup(pid: Pid) -> io::Result<()> {
    let Some(root) = std::env::var_os("PFLEX_ATTACH_HOST_CGROUPS").filter(|root| !root.is_empty()) else {
        return Ok(());
    };
    let root = Path::new(&root);
    move_process(root, pid).map_err(|error| {
        io::Error::other(format!("cannot move a process to the host's cgroups in {}: {error}", root.display()))
    })
}

fn move_process(root: &Path, pid: Pid) -> io::Result<()> {
    for mut group in hierarchies(root)? {
        if group.join("cgroup.controllers").exists() {
            group.push(GROUP);
            fs::create_dir_all(&group)?;
        }
        fs::write(group.join("cgroup.procs"), pid.as_raw_nonzero().to_string())?;
    }
    Ok(())
}

/// Returns the root of each hierarchy: `root` itself with cgroup v2, and its subdirectories with v1.
fn hierarchies(root: &Path) -> io::Result<Vec<PathBuf>> {
    let is_cgroup = |dir: &Path| dir.join("cgroup.procs").exists();
    if is_cgroup(root) {
        return Ok(vec![root.to_owned()]);
    }
    let found: Vec<_> = fs::read_dir(root)?.flatten().map(|entry| entry.path()).filter(|dir| is_cgroup(dir)).collect();
    if found.is_empty() { Err(io::Error::other("no cgroup file system is mounted there")) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Moves pid 42 in a directory with these files, and returns the files that then list it.
    fn groups_after_move(files: &[&str]) -> io::Result<Vec<String>> {
        let root = tempfile::tempdir().unwrap();
        for file in files.iter().map(|file| root.path().join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        move_process(root.path(), Pid::from_raw(42).unwrap())?;
        let lists_it = |group: &&str| {
            fs::read_to_string(root.path().join(group).join("cgroup.procs")).is_ok_and(|pids| pids == "42")
        };
        let groups = [".", "kubepods", "pflex-attach", "memory", "pids", "unified", "unified/pflex-attach"];
        Ok(groups.into_iter().filter(lists_it).map(str::to_owned).collect())
    }

    #[test]
    fn a_process_leaves_the_container_in_every_hierarchy() {
        let v2 = ["cgroup.procs", "cgroup.controllers", "kubepods/cgroup.procs"];
        assert_eq!(groups_after_move(&v2).unwrap(), ["pflex-attach"]);
        let v1 = ["memory/cgroup.procs", "pids/cgroup.procs", "unified/cgroup.procs", "unified/cgroup.controllers"];
        assert_eq!(groups_after_move(&v1).unwrap(), ["memory", "pids", "unified/pflex-attach"]);
        assert!(groups_after_move(&[]).is_err());
    }
}
