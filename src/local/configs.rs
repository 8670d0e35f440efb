//! Generates each daemon's configuration file for `up`. A file is written only when its daemon is first created, so an
//! operator's edits are kept.

use pflex_common::{durable_file, net::Endpoint};
use pflex_mdm::daemon::{JoinFile, Limits, MdmConfigFile, MemberFile};
use pflex_proto::ids::{MdmId, StoreUuid};
use pflex_sds::device::detect_thin_provisioning::directory_risk;
use toml::{Table, Value};

use super::{
    cluster_file::ClusterFile,
    layout::{Kind, Layout, Process},
};
use crate::{base::error::Failure, daemon::PID_FILE};

const HEADER: &str = "# Generated once by `pflex up`; your edits are kept.\n";
/// Linux's limit on the length of a unix socket path.
const MAX_SOCKET_PATH_BYTES: usize = 107;

/// Writes the configuration file of a daemon that `pflex up` adds to a local cluster.
pub(super) fn write(layout: &Layout, cluster_file: &ClusterFile, process: Process) -> Result<(), Failure> {
    let path = layout.config_file(process);
    let failure = |error: durable_file::DurableError| Failure::io(&error, error.io().kind().into()).cause(error);
    let dir = layout.process_dir(process);
    durable_file::create_dir(&dir).map_err(failure)?;
    let mut table = match process.kind {
        Kind::Mdm => mdm_table(layout, cluster_file, process),
        Kind::Sds => {
            // A local cluster is a trial, so it also starts on a file system that a server would refuse.
            let risk = directory_risk(&dir).ok().flatten();
            if let Some(risk) = risk.filter(|_| process.number == 1) {
                eprintln!("warning: the servers' devices are in {}, where {risk}", layout.dir().display());
            }
            sds(layout, cluster_file, process, risk.is_some())
        }
        Kind::Sdc => sdc(layout, cluster_file, process),
        Kind::Mgmt => mgmt(layout, cluster_file, process),
    };
    table.insert(PID_FILE.to_owned(), text(layout.pid_file(process).display()));
    let content = format!("{HEADER}{}", toml::to_string(&table).expect("a table is TOML"));
    durable_file::replace(&path, content.as_bytes()).map_err(failure)
}

/// Builds an MDM's configuration. All MDMs list the same store UUIDs, so that each can recognise a replaced store.
pub(super) fn mdm(layout: &Layout, cluster_file: &ClusterFile, process: Process) -> MdmConfigFile {
    let member = |(process, store): (Process, &StoreUuid)| {
        let api = layout.port(process, "client API");
        let raft = layout.port(process, "Raft");
        MemberFile { id: mdm_id(process), api, raft, store: *store }
    };
    let join = cluster_file.joins(process).then(|| JoinFile {
        api: layout.port(process, "client API"),
        raft: layout.port(process, "Raft"),
        mdm: cluster_file.mdm_addresses(layout),
        store: None,
        spare: false,
    });
    let members = layout.of_kind(Kind::Mdm, cluster_file.counts().mdm).zip(&cluster_file.stores).map(member);
    MdmConfigFile {
        cluster: cluster_file.cluster_id,
        id: mdm_id(process),
        data_dir: layout.data_dir(process),
        listen_api: None,
        listen_raft: None,
        members: if join.is_some() { Vec::new() } else { members.collect() },
        join,
        limits: Limits::default(),
    }
}

fn mdm_id(process: Process) -> MdmId {
    MdmId(process.number.into())
}

fn mdm_table(layout: &Layout, cluster_file: &ClusterFile, process: Process) -> Table {
    Table::try_from(mdm(layout, cluster_file, process)).expect("a configuration is a table")
}

fn sds(layout: &Layout, cluster_file: &ClusterFile, process: Process, allow_thin: bool) -> Table {
    let size = i64::try_from(cluster_file.device_size_bytes).expect("a size on this machine's disks fits");
    let device = |number| {
        let path = text(layout.device_file(process, number).display());
        let mut entry = table([("path", path), ("size_bytes", Value::Integer(size))]);
        entry.extend(cluster_file.old_layout.then(|| ("self_contained".to_owned(), Value::Boolean(false))));
        entry.extend(allow_thin.then(|| ("allow_thin".to_owned(), Value::Boolean(true))));
        Value::Table(entry)
    };
    table([
        ("name", text(process.name())),
        ("mdm", members(layout, cluster_file)),
        ("data_dir", text(layout.data_dir(process).display())),
        ("data", endpoint_value(layout, process, "data")),
        ("control", endpoint_value(layout, process, "control")),
        ("management", endpoint_value(layout, process, "management")),
        ("device", Value::Array((0..cluster_file.devices).map(device).collect())),
    ])
}

fn sdc(layout: &Layout, cluster_file: &ClusterFile, process: Process) -> Table {
    let mut table = table([
        ("name", text(process.name())),
        ("mdm", members(layout, cluster_file)),
        ("data_dir", text(layout.data_dir(process).display())),
        ("control", endpoint_value(layout, process, "control")),
        ("management", endpoint_value(layout, process, "management")),
        ("nbd", endpoint_value(layout, process, "NBD")),
        ("nbd_own_user_only", Value::Boolean(true)),
    ]);
    // Leave out the Unix socket if its path would be too long; NBD over TCP is always available.
    let socket = layout.nbd_socket(process);
    if socket.as_os_str().len() <= MAX_SOCKET_PATH_BYTES {
        table.insert("nbd_socket".to_owned(), text(socket.display()));
    }
    table
}

fn mgmt(layout: &Layout, cluster_file: &ClusterFile, process: Process) -> Table {
    table([
        ("name", text(process.name())),
        ("mdm", members(layout, cluster_file)),
        ("data_dir", text(layout.data_dir(process).display())),
        ("listen", endpoint_value(layout, process, "console")),
    ])
}

fn members(layout: &Layout, cluster_file: &ClusterFile) -> Value {
    let list = layout.mdm_members(cluster_file.counts().mdm);
    Value::Array(list.iter().map(text::<&Endpoint>).collect())
}

fn endpoint_value(layout: &Layout, process: Process, plane: &str) -> Value {
    text(layout.port(process, plane))
}

fn text<T: ToString>(value: T) -> Value {
    Value::String(value.to_string())
}

fn table<const N: usize>(pairs: [(&str, Value); N]) -> Table {
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

#[cfg(test)]
mod tests {
    use pflex_mdm::daemon::MdmConfig;
    use uuid::Uuid;

    use super::*;
    use crate::local::{layout::Counts, startup_plan::Plan};

    fn written(kind: Kind) -> Table {
        let dir = tempfile::tempdir().unwrap();
        let counts = Counts { mdm: 3, sds: 3, sdc: 1 };
        let plan = Plan { counts, port_offset: 0, device_size_bytes: 1 << 30, devices: 2, erasure: None };
        let cluster_file = ClusterFile::new(&plan, Uuid::new_v4);
        let layout = cluster_file.layout(dir.path().to_owned());
        let process = layout.process(kind, 1);
        write(&layout, &cluster_file, process).unwrap();
        let mut table: Table = std::fs::read_to_string(layout.config_file(process)).unwrap().parse().unwrap();
        assert!(table.remove(PID_FILE).is_some());
        table
    }

    #[test]
    fn the_generated_mdm_config_is_valid() {
        let file: MdmConfigFile = written(Kind::Mdm).try_into().unwrap();
        assert_eq!((file.id, file.members.len()), (MdmId(1), 3));
        MdmConfig::try_from(file).unwrap();
    }

    #[test]
    fn the_generated_sds_config_is_valid() {
        let file: pflex_sds::daemon::ConfigFile = written(Kind::Sds).try_into().unwrap();
        assert_eq!((file.name.as_str(), file.device.len(), file.device[1].size_bytes), ("sds1", 2, 1 << 30));
        file.validate().unwrap();
    }

    #[test]
    fn the_sample_of_an_sds_is_a_configuration() {
        let file: pflex_sds::daemon::ConfigFile = toml::from_str(include_str!("../../deploy/sds.toml")).unwrap();
        assert_eq!((file.device.len(), file.device[0].format_if_blank), (2, true));
        file.validate().unwrap();
    }

    #[test]
    fn the_generated_and_sample_console_configs_are_valid() {
        let file: pflex_mgmt::ConfigFile = written(Kind::Mgmt).try_into().unwrap();
        assert_eq!((file.listen.port(), file.mdm.len()), (5000, 3));
        file.validate().unwrap();
        let sample: pflex_mgmt::ConfigFile = toml::from_str(include_str!("../../deploy/mgmt.toml")).unwrap();
        sample.validate().unwrap();
    }

    #[test]
    fn the_generated_sdc_config_is_valid() {
        let file: pflex_sdc::daemon::ConfigFile = written(Kind::Sdc).try_into().unwrap();
        let config = file.validate().unwrap();
        assert_eq!((config.name.as_str(), config.nbd.advertised.port(), config.mdm.len()), ("sdc1", 8005, 3));
    }
}
