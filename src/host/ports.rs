//! Finds the process that listens on a port.

use std::{fs, path::Path};

/// The code of the TCP state `LISTEN` in `/proc/net/tcp`.
const LISTEN_STATE: &str = "0A";

/// Describes the process that listens on a port, like "qemu-nbd (pid 1234)", if this user may see it.
pub(crate) fn owner(port: u16) -> Option<String> {
    let inodes: Vec<String> = ["/proc/net/tcp", "/proc/net/tcp6"]
        .iter()
        .filter_map(|table| fs::read_to_string(table).ok())
        .flat_map(|table| listening_inodes(&table, port))
        .collect();
    let holds = |pid: &Path| {
        fs::read_dir(pid.join("fd")).into_iter().flatten().flatten().any(|fd| {
            let target = fs::read_link(fd.path()).unwrap_or_default();
            inodes.iter().any(|inode| target.as_os_str() == format!("socket:[{inode}]").as_str())
        })
    };
    let mut processes = fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
    let pid = processes.find(|path| is_pid(path) && holds(path))?;
    let name = fs::read_to_string(pid.join("comm")).unwrap_or_default();
    Some(format!("{} (pid {})", name.trim(), pid.file_name()?.display()))
}

fn is_pid(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().bytes().all(|byte| byte.is_ascii_digit()))
}

/// The socket inodes that listen on `port`, from a table of proc(5): local address is the second column, state the
/// fourth, inode the tenth.
fn listening_inodes(table: &str, port: u16) -> Vec<String> {
    let suffix = format!(":{port:04X}");
    let inode = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let listens = columns.get(1)?.ends_with(&suffix) && *columns.get(3)? == LISTEN_STATE;
        listens.then(|| columns.get(9).map(ToString::to_string)).flatten()
    };
    table.lines().skip(1).filter_map(inode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listening_sockets_count() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   \
                     0: 0100007F:1F41 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1000 0 4242 1\n   \
                     1: 0100007F:1F41 0100007F:9999 01 00000000:00000000 00:00000000 00000000  1000 0 4243 1\n";
        assert_eq!(listening_inodes(table, 8001), ["4242"]);
        assert!(listening_inodes(table, 8002).is_empty());
    }
}
